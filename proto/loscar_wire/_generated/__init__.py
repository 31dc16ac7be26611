"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "74cf6ed92bd8a57e49d20289e6172f12de50a9f8250f6a8105db418354f81101"
