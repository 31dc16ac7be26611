"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "9e9456861ff71d79cfc8f9412eee91151a2aa4e58f472c5b3449399ad8e8aecd"
