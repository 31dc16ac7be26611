"""Checks and reports what `loscar worker -- COMMAND` has saved, after the command has ended."""
