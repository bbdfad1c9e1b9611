"""Compare placement policies across randomly generated regimes (cluster and load configurations)."""
