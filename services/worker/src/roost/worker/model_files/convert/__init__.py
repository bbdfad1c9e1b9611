"""Convert Hugging Face safetensors models to GGUF, and check support before downloading the weights."""
