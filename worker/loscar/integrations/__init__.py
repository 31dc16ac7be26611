"""Integrations with training libraries. They need the extra `loscar[huggingface]` or `loscar[lightning]`."""
