"""Training scripts, tasks and projects that the tests run as a user's code."""
