"""Follow models into and out of memory: load and unload commands, downloads, and the results of loads and unloads."""
