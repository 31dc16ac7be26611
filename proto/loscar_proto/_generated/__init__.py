"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "265d12a770c4f96665dcd90b9261e5643fcdfd7efce9505c60e9dc535cd90ae9"
