"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "a0cb14dd173ccce574221875f1895c92dd840d747bb82ffb47cb203716162d77"
