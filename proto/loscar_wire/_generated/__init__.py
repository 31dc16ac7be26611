"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "79201ae14fd83f5ebef6c6c612b1d06a1fd5423c1e1ba9d5dc2a7720fe76bd61"
