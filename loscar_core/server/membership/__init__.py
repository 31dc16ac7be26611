"""The server's view of its members: states, leases, quorums and terms."""
