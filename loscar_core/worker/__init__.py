"""The worker's side of the protocol, as a state machine without I/O."""
