"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "cad0cea6cdc1303436ebda279353dbf7919ba786661ec22910aaaa55fcf4c8a5"
