"""Starts and supervises processes, for `loscar launch`, `loscar join -- COMMAND` and `loscar run`."""
