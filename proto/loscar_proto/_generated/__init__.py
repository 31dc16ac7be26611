"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "1b0bf4253073506a729d9e935e277ce6fd5e2065a5f226f71be336143114dc42"
