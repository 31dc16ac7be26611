"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "d8d0e5b794f3bb632eeb4f7976e70368686d781f2867b74fe0657bfe70f369f8"
