"""Decide how each model runs: from its entry and the facts to one immutable recipe."""
