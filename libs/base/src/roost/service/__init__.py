"""Infrastructure shared by all services: settings, process lifecycle, RPC, auth, telemetry, and the scheduler and admin APIs."""
