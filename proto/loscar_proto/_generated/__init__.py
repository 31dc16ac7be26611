"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "86023cfdd0f028d0793d2f32a25b4c8692a0259614659ced5b91496641a03c7c"
