"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "a3990a0056391adbde250998d7b606989619bbfb72e8034e70080c50e42a1368"
