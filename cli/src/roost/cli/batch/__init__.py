"""`roost batch`: read a file of requests, send them as background work, and keep their results."""
