"""Starts the processes of `loscar run`."""
