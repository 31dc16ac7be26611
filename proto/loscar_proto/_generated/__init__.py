"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "8ba0593d4c39fd1779a01657d7f3a1b2eb932fb3dded71d212d2ddf91d0b349a"
