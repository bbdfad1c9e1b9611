"""Decide when a model gets another replica, and where. Start with `controller.py`."""
