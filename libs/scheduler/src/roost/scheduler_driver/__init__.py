"""The `roost.v1.Scheduler` service, shared by the coordinator and the gossip sidecar."""
