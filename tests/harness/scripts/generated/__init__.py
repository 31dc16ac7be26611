"""Generates small training scripts, and compares what each one does alone and on two workers."""
