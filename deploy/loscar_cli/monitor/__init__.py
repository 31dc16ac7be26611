"""Displays and exports a run's status: in the terminal, in a web dashboard, and to Prometheus and trackers."""
