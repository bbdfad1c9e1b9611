"""Run one request on a worker: prepare its model, wait for a slot, stream from the engine and record the progress."""
