"""The stages of an attached script. Its `attach` block holds one at a time, and passes it all events."""
