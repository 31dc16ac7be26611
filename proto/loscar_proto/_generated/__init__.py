"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "ae9a625ab997f62075cc1f36dffa9b59c82f7bac96e1d1dd12f8088d8b79650a"
