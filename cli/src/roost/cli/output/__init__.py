"""Output formats of the CLI: tables, JSON, and the status display of `roost up`."""
