"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "63e0bee41ad1c30deca0f84c82ecea8ca61b0f917ca80a851299a1abbe02a71b"
