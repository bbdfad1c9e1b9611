"""Admin commands that are sent to workers: load or unload a model, drain. Shared by the coordinator and the gossip sidecar."""
