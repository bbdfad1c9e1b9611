"""The gateway: serves the OpenAI HTTP API and gRPC inference APIs, and asks the scheduler which worker runs each request."""
