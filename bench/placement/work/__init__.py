"""The parts of `bench_work.py`: drawn clusters of simulated batching servers, and the rule that Roost is compared with."""
