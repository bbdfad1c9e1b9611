"""Chaos tests (`roost chaos`) and scheduling experiments (`roost experiment`)."""
