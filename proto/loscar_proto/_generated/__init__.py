"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "e525ea61748f738d132487ec414308509de9939fbe95f65b32f06ad9e5717496"
