"""Infrastructure shared by all services: settings, process lifecycle, RPC, auth, HTTP and telemetry."""
