"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "1c65593560ab92e7618bf2e466ad2303ef3acb5a4c866fe74868d517808d482d"
