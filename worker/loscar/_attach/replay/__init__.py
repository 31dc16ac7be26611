"""Skips the passes of a loop that knows nothing of the run. Trainers and `should_compute` need none of this."""
