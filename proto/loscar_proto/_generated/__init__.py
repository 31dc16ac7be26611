"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "2cf9cdc1d27d5711ea99e847a4a0560f4ec21c82726d1ad65d4b64f673c8f657"
