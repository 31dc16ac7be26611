"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "2525aecf162a233cceae6c80d0a005684b38c18f504f89f29ce4fee08a2b12c2"
