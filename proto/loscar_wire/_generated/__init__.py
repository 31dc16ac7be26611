"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "29c4eaa59d94827ddb6f86ff1579d9aa707fce675080b6b0b72765ac9bc331e3"
