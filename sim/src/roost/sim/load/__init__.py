"""Simulated load: arrival processes, model popularity, and the clients that send the requests."""
