"""The client's connections: target parsing, channel caching, scheduler failover and scheduling streams."""
