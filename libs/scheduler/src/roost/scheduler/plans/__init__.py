"""Plans: rules that load, migrate or evict models on the scheduler's own initiative. Policies only place requests."""
