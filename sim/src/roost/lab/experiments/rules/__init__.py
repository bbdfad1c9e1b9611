"""Workloads and the keep-alive, eviction and replica rules that experiment 6 compares."""
