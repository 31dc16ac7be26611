"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "434cb99eee9cb42bfd08bae642e76ddc55d1e7d7741b1e773050095430cda229"
