"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "c2aecc55fff31f079faaf1c07963766b26ab25c92be5c886f027586afb2b2ce9"
