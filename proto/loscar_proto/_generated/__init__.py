"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "6b56799a5b352f00036c0a4766ce438cdaa8ba4e3cb68a2bdf557fc8d4372b17"
