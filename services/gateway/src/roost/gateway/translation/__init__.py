"""Translate Anthropic, Ollama and Responses API requests into OpenAI chat completions, for model servers that lack those APIs."""
