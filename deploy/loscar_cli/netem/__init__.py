"""Emulates slow and unreliable links."""
