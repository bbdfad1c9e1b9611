"""Simulated workers: the real worker core in virtual time, with modelled durations and injected faults."""
