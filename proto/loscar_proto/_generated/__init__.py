"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "af8a9e9eb61ef779829dc62ebed5883fce86d3940c08e883ac2bb8033a2daf5f"
