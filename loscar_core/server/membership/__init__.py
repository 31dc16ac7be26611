"""The server's view of its members: states, leases and terms."""
