"""Reasons for scheduling decisions, and the decision records behind `roost explain`."""
