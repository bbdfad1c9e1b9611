"""The verbs of the `roost` command, one module a family."""
