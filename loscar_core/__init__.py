"""The algorithm, and the server's and the worker's sides of the protocol, as state machines without I/O.

This package depends only on NumPy; it uses no sockets, threads, clocks or PyTorch. Its classes take events and the time
as arguments and return effects. The same code therefore runs behind gRPC, in the simulator, and in tests that enumerate
schedules of failures.
"""

__all__ = ["PROTOCOL_VERSION"]

PROTOCOL_VERSION = 8
"""Version of the wire protocol. Increase it with every change that a released worker or server would misunderstand."""
