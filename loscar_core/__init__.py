"""The algorithm, and the server's and the worker's sides of the protocol, as state machines without I/O.

The state machines depend only on NumPy, and use no sockets, threads, clocks or PyTorch. They take events and the time
as arguments and return effects. The same code therefore runs behind gRPC, in the simulator, and in tests that enumerate
schedules of failures. The subpackage `system` is for the processes around them, and they must not import it.
"""

__all__ = ["PROTOCOL_VERSION"]

PROTOCOL_VERSION = 11
"""Version of the wire protocol. Increase it with every change that a released worker or server would misunderstand."""
