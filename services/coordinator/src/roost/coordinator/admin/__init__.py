"""The Admin service: the cluster's models, groups, keys and tenants, and their distribution."""
