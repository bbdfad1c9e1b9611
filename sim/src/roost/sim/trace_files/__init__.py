"""Read trace files as spreadsheets, scripts and people save them. `roost.sim.traces` is the public interface."""
