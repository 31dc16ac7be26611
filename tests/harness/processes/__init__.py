"""Real processes: starting and observing commands, and the chaos test."""
