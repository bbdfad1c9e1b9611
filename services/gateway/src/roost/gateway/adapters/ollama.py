def ollama_handlers(backend):
    return {}
