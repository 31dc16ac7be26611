"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "a35485827ad5c32e78a9a89a7252d3722bedb3fc66ebb83fad90d9a18acfec5a"
