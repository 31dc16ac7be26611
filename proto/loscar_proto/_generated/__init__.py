"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "ff8bb24d3e152684eb65c20b09fc71a2dfb01b40085a587fba0f9d2319c1ae18"
