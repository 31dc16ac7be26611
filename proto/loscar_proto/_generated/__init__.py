"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "a9d296de762da423d3b61938f7bcffbc8a51d5f15b31f2a67d1e6fc1c00a437e"
