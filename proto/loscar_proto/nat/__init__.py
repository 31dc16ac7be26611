"""Connections between machines behind NAT, which iroh carries directly or through a relay.

A tunnel is one QUIC connection that carries the bytes of one TCP connection. gRPC, TLS and the token are unaware of it.
Only the modules that the extra `nat` needs import iroh: `tunnel`, `listener` and `forwarder`.
"""
