"""Checks of `roost doctor`. `probes` and `monitoring` collect data; `findings` evaluates it and is pure."""
