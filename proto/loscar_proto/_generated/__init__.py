"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "a8f0e3e45f50c2818edb009485c7e0880ec87199a8c26a9138b883c60a7e2dd6"
