"""Starts and supervises processes, for `loscar launch` and `loscar join -- COMMAND`."""
