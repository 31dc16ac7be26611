"""Generated from proto/loscar/v1/parameter_server.proto: `make proto`."""

SHA256 = "5b9f979aea08a0c5fc8aa95cd205b6faf9aa3082f287a205741f4dc5600eb34b"
