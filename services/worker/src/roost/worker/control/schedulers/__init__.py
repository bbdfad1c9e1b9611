"""Report to schedulers, take their commands, and stay callable."""
