"""The parts of tests/mixed_use: models, deployments, clients, events and the invariants."""
