"""Run experiment plans in the simulator or on real processes."""
