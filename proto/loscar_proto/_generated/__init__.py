"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "277195bb579989e64ce276f815dfb750986a9efb399fa3db69c947dc6dbed6bd"
