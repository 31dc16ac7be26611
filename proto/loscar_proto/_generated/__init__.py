"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "6f5c80bf0e6299b08ba2582a7842d3ec74f93c0d2c0e94199b87943e81e9c64f"
