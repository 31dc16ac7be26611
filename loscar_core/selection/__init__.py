"""Selects the coordinates that each round sends."""
