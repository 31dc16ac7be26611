"""`loscar compare`: runs several methods side by side."""
