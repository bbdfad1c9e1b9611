"""The scheduler's per-model queues: ordering, tenant fairness, starvation deadlines and re-routing."""
