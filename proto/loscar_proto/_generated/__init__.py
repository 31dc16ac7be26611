"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "5b17f363d3b7977ea5a57f2fe2bd769ecb84f2f863c815e5da6c333bb3617792"
