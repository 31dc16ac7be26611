"""Saves the state of an unchanged script, and lets a restarted script continue from it."""
