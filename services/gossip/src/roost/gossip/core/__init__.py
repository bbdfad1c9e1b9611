"""Convert between worker state and gossip records. Uses no IO and no clock, so the simulator runs the same code."""
