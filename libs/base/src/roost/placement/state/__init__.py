"""The scheduler's working state: candidate workers, their load indexes, reservations and failure backoffs."""
