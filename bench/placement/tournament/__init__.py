"""Compare placement policies by simulating them on randomly generated clusters and workloads."""
