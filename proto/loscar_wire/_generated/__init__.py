"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "f9160e85388e9fa23f690a4fad10e7a69c0e085c080b4f71d1020f1ef901da60"
