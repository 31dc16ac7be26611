"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "1e7a6702fa96ad75a60ec7d6741686e9e95fbd713625766a4103b2ea34ab2010"
