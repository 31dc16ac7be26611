"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "d4205711a70b1ca89d503576a912b501e1cf0956e3d8124fec146a595f2d6af3"
