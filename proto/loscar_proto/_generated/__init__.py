"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "22ba1e03b47eb9d97b51e1c906e1d87f24b482472013e152a4711d76d7cf0070"
