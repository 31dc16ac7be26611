"""Optimizers and learning rate schedulers for distributed runs."""

from loscar.optim.mixvr import MixVR

__all__ = ["MixVR"]
