def anthropic_handlers(backend):
    return {}
