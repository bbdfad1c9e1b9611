"""The gateway's part in managing a cluster: its copy of the keys and tenants, their limits, and the JSON routes."""
