"""The `Forward` RPC's adapter over the upstream client: relay a server's response as it is, apart from the model's name."""
