"""Transfers the values of the global model between the server and the workers."""
