"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "07de008b9fc4c17d1c5a19576fea7ded3f982408a2d8a6a9c47a446b04469d71"
