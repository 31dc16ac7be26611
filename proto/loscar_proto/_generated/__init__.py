"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "77210a9ed607d602760bf42fefbbc11704da1de04ec9ea679c00b2e4ef5b33a6"
