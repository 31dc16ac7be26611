"""Simulates runs under a virtual clock."""
