"""Catalogue helpers: aliases, sources, replica bounds, built-in models and TOML diagnostics."""
