"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "927ef2f716a32037921ee86508b4be45687a1cdde97172ef98480f9921e5f2bd"
