"""Authentication (certificates, tokens, source address), role-based authorization and tenant limits."""
