"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "0bd2b6de0587cdd9dd9196e2b7ec3feddc8d98729f5288c280e2cb33092fadd7"
