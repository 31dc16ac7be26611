"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "f043cc0e096e3f5becb14a4073191cdc24456c8288b9ab7abd4adcb0775a7aab"
