"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "ebddf9657569f03248fec827a2d0f3a9a616342f3c050be5de8f30948a57c588"
