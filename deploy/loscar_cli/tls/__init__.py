"""The server's self-signed certificate and the join URLs that pin it."""
