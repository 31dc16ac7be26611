"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "4235e34734e5f68fc6e8cda8fd723047e23b8364256117d9a200fe32b7170ecc"
