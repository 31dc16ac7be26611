"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "f3bf07787db9c355b591613c200cf0e6f81b7a4807b112a0d67a0606665b3db6"
