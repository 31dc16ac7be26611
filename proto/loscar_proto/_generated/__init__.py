"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "605e9ad02aa606f6c1150cae7701c1f1cdf054e0b0a23480442ddfa5537f4e93"
