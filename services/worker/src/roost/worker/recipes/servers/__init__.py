"""Size and configure the vLLM and SGLang servers whose entries leave that to Roost."""
