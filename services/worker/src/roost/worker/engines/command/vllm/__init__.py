"""What makes a swap of vLLM models cheaper: a spare process that has imported vLLM, and an LMCache server that keeps conversations."""
