"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "d92c9b09346a3ba5d3d39df3ff95b9f9be51c7a261a2c7e8a6fbebc744c0bfa0"
