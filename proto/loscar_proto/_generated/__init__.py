"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "d1ab8f910046c682f00b0472f82ae690a81a08bc0f82e86e7043f17917231bdb"
