"""The cost model: estimates of demand, waits, load times and the cost of evictions."""
