"""The end of a run: when it comes, for whom it waits, and whose training the final model lacks."""
