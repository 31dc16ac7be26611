"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "dfd12fff60dc7cd3f2e3aed11e52aa8e97f1e830743e92e49055f6f20fb109b1"
