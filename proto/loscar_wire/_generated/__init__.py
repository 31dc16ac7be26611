"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "0d771a97fda16889c14c216565257ef359bf3ff21dfcda1e5963b3ee87041edc"
