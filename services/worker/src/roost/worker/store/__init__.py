"""Model files on disk: download, conversion, quantization and verification."""
