"""Follows a script's training loop: its passes, its steps and its end."""
