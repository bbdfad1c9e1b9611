"""Decide how large each model's KV cache is and where the model runs. `choice.py` has the rule; the rest collects its inputs."""
