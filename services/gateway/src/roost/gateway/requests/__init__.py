"""The stages of a generation, whatever its protocol. Start at `generations`."""
