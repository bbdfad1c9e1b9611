"""The scheduler's per-model request queues: ordering, tenant fairness, starvation limits and re-routing."""
