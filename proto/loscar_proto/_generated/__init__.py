"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "a5979b1b85b30782aa04c5da5c4ee8ddae96b19f29b56b4f3bdc8a36066b1031"
