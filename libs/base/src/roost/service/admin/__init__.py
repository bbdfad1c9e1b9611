"""Commands from operators and schedulers to workers: load, unload, drain. Shared by the coordinator and the gossip sidecar."""
