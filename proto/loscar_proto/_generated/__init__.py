"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "0a4ebc6bd5ffb3b057757a3129eca190e183b58959572d02941df939bafdcb37"
