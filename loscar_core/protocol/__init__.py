"""Definitions that the server and the workers share: configuration, messages, round plans and replicated state."""
