"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "89d99a9ff66e34a3e3827d0e3c15694c8db0b5d11a47eeae5e4c96004e32385d"
