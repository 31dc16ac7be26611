"""File formats of checkpoints and saved models."""
