"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "6c17a093f62f3a3e9d15e9a311c8f2b9e8b07ad22e9e1ceb561a560482d8b535"
