"""The web console: a live view of the cluster, served on the metrics port."""
