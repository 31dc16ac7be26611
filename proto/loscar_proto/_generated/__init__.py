"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "96930cbd8b8eb403c8b5d743243df2e5bdc890a2a63defdb32d3909d348ebf4e"
