"""Request handling: validation, preflight checks, streaming to the caller and KV cache transfer."""
