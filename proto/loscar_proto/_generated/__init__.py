"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "30168afe3dec6e1d17b967dacc35a2821913b451a3a0fb1b472066aa1a43e8e6"
