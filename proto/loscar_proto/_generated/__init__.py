"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "4fb681a7c7bf09ea388f0f7807bdd182dd472204710fda6b75fac78c86f2b409"
