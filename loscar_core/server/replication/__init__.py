"""Transfers snapshots of the global model between the server and its members."""
