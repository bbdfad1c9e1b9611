"""Inject faults into a real local cluster under load, and measure lost tokens and recovery time.

`core` is pure: scenarios, fault schedules, stream checks and verdicts. The other modules start, signal and call processes.
"""
