"""The router: it gets each request a worker, calls `Worker.Forward`, and retries or fails over as `roost.flow` decides."""
