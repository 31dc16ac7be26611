"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "3765cc85b9b2d2eb38fd13dbd6b38c5d2e3dde8daa08c54792e38291c1ce653f"
