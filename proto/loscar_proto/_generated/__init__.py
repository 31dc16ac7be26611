"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "962af9e6145868aec9b0c402b726e8ea24fb4e0e7c5877b7104d6150b39f2aab"
