"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "84d1ba3451ea172dad4d8548c1a851c0a91ab53b28b4dae51f45c6fb2ac2d414"
