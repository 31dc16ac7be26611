"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "9ca9da9d23d556aab513e81d44240538c8958b7af744ddc58255c570bf6dc394"
