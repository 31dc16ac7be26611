"""The server's own certificate and the join URLs that refer to it."""
