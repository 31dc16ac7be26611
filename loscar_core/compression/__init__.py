"""Encodes values and indices as bytes: quantization, lossless compression and checksums."""
