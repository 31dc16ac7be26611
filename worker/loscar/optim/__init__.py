"""Optimizers and learning rate schedulers for distributed runs."""

from loscar.optim.mixvr import MixVrOptimizer

__all__ = ["MixVrOptimizer"]
