"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "3344d855bdfe561ab6c904a866e27c2b59ce14f399864deab7ef04f70cab09bd"
