"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "82ce4229b61fdfb2e81d0c5dc5b77c9ffe92269359cf936a83442e3346384366"
