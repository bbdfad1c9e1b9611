"""Programs that stand beside the workers of a disturbed cluster, each run as a process of its own."""
