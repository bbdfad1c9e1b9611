"""Copy model files between workers, so that a cluster downloads each file once."""
