"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "49149a029c32eddf05ecac10cab0090ae38dca990f36496cada76850d5f0e9c9"
