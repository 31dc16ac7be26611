"""Lets an unchanged training script join a run."""
