"""Replicate worker state between members: fast-changing load records (hot) and slow-changing versioned keys (cold)."""
