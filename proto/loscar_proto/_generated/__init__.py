"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "eca2c918211fa2bedf3c7890ac0267ca52347b9d45a7f7869ff518c0c631481d"
