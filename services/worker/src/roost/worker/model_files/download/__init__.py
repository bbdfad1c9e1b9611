"""Download model files from a URL or the Hugging Face Hub, in child processes."""
