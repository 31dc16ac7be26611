"""gRPC channels, credentials, send queues and error mapping."""
