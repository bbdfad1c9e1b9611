"""The worker's pure state machine, with no clock, IO or tasks. The entry point is `WorkerCore`."""
