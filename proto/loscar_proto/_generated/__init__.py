"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "254c1c45f8135328497962df1be8be9f9d419a1cb9c200949e0b37843fd36f07"
