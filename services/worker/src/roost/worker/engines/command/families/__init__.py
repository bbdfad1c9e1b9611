"""What a model's config.json and chat template say about how vLLM and SGLang must run it."""
