"""The stateless gateway: serves the OpenAI HTTP API and gRPC inference APIs, and leaves placement to the scheduler."""
