"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "b0645a1e409d43f02344170cfbf3aaf2755714aca46b13d5a68b933339d10de2"
