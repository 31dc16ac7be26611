"""Converts the core's dataclasses to and from protobuf and JSON."""
