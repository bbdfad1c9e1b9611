"""Building blocks of the cluster view and of delta reports: worker entries, timeouts, snapshots and change tracking."""
