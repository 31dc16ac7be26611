"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "1c42d10ecedfd31d1bbb49d72a989b5d93d56dbb429e87ab87c90dceebf9f6b6"
