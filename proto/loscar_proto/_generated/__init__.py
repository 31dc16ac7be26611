"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "3d24ff6223475b541b542d5db77be978152945b295e92eee46806bb01952a873"
