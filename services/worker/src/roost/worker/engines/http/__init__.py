"""Forward HTTP requests to a model server and relay its responses. Used by the `openai` and `llama-server` engines."""
