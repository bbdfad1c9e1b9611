"""Record a scheduler's inputs and decisions, and replay them with the same policy or another one."""
