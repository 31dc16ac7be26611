"""The worker process of `loscar worker --task`."""
