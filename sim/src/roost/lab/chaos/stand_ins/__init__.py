"""Helper programs for chaos scenarios, each run as a separate process."""
