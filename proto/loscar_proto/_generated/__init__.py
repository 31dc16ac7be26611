"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "b0f5182c647ee757b8b8dc1b214d70f5be4217541df36e8f74949d96c0ce7676"
