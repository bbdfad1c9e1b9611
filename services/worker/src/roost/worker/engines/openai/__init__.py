"""The `openai` engine: serves models from an OpenAI-compatible HTTP server such as vLLM."""
