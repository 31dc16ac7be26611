"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "1ba12c935cf838c832bb1e0e9856ac615405995bb814863717f828d89a5ea89e"
