"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "9fbf1a3ac482fafb2f7efda6fc55635a978c4e2be1c9d2638e3b181dd3b029b3"
