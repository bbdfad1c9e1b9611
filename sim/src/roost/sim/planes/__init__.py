"""Simulated control planes: a central coordinator, gossip sidecars, or both."""
