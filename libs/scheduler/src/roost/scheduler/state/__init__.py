"""The scheduler's working state: available workers, indexes by load, requests on their way to workers, and failure backoffs."""
