"""Keep the worker's models in line with its file and the cluster's entries, and describe them."""
