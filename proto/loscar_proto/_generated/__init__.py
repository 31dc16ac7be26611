"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "0d0fb056654e6d9531c42346e54e2da36d2056dbc14a300630a9be03fe88e612"
