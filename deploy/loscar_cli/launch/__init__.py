"""Starts the processes of `loscar run`, locally or on a Ray cluster."""
