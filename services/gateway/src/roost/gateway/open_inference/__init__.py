"""The Open Inference Protocol (KServe v2), as Triton clients use it for text generation."""
