"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "4b3385e2e0a557e303ac68bf5c21da86def00ca3add417a4bb0ea8e639ac0af9"
