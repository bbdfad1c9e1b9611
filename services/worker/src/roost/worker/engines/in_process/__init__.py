"""Serve OpenAI requests on engines without an HTTP server, through `Generating.generate`: the simulated one and third parties'."""
