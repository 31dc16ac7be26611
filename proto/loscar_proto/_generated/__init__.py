"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "657fe20b62b8b2a241a59b9d524f7e9699546db6aa05a1698a977b178aa78693"
