"""The worker's control plane: reports to schedulers, their commands, catalogue reloads and restarts."""
