"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "563ecaf1adee786f57038655ff8dee78921fd5b8afb1081cb003f36913b1bf40"
