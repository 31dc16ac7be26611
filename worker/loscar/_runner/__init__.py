"""The worker process of `loscar join --task`."""
