"""`loscar plan`: predicts the settings and the cost of a run."""
