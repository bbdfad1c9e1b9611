"""Subcommands of `roost`, one module per related group."""
