"""Tensors that are computed only once their values matter. Both `loading` and `replay` build on them."""
