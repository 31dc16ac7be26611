"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "666b462634e4b2270f2051633c487e2049f9456a5c60c2ff7cce86b04d0acb6a"
