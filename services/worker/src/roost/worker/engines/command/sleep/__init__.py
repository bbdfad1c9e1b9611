"""Put a started server to sleep and wake it, check that a wake has changed nothing, and remember what has failed."""
