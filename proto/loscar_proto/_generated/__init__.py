"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "185f40a4bae604b027b0254ed8228851266b814358a231e55ccfd1faa8cf56da"
