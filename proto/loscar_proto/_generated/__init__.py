"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "80fe3b29e2a48b544b45267c2658cbd9fe7c6d355bace101882a943113d6d7a2"
