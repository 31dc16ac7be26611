"""Access to a model's tensors and optimizers. Nothing here uses the network."""
