"""Model child processes: spawning, framed IPC, privilege dropping and stall detection."""
