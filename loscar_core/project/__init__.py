"""What LOSCAR records and protects in the directory of a training script: its inputs, its results and its reports.

Every Python process of a training command imports this package at its start, so this module imports nothing.
"""
