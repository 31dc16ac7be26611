"""Integrates the trainers of Transformers and Lightning."""
