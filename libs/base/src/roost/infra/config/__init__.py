"""The cluster's configuration on the wire, and how a worker or gateway keeps its copy."""
