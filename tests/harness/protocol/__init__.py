"""In-memory runs and simulations of the protocol, with their oracle, invariants and schedules."""
