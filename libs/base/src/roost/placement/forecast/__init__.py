"""What models will be asked for next, learned from how they were asked for. Pure."""
