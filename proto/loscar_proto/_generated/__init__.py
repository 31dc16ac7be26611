"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "94ae66db88a676507ca7fbd1e8643c2c7ffca062f2533a0ae120e7ec165a97a0"
