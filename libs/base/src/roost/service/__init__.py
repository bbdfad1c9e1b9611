"""Programs that check a running service. The manual and the deployments call them by this name."""
