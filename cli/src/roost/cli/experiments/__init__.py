"""Deprecated alias of `roost.lab.experiments`."""
