"""Forecast each model's next use from its request history."""
