"""Callbacks with which a training framework's loop joins a run; each module needs the extra of the same name."""
