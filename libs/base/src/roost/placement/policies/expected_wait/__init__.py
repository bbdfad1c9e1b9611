"""The default policy, `expected-wait`, and its parts. Start with `policy`."""
