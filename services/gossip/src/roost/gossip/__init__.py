"""The gossip sidecar. `protocol` (SWIM, state replication) and `core` (the cluster view) are pure; `wire` encodes and encrypts."""
