def responses_handlers(backend):
    return {}
