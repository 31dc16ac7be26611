"""The gRPC client of a worker. It needs no PyTorch, so load tests and the command line use it too."""
