"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "16572b628028cb946b190b2dffe9923ebdcf5fa67bb37b6f026cf88c7a930807"
