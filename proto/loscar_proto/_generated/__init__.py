"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "9a4082046570935df9c6edda6dd0a1323fd8a55ef236b574e827da697cdb4610"
