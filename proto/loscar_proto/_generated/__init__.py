"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "0a0e11fbb27478f103ad5238c128d48d1a5e2f79673b327b0b146037b88a0c35"
