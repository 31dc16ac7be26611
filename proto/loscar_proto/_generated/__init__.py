"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "889621f6e525c85a34beee0acbc2e0adc4db5a39b80384570fa79aab00999497"
