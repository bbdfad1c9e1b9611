"""Start, hold and stop the servers of the models that the state machine loads."""
