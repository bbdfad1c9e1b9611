"""Experiment results: statistics, plots and report files."""
