"""The first process of the images' containers, which prepares and supervises `loscar server` or `loscar join`.

Both commands read their options from the environment. This package adds only what a deployment needs beyond them: the
defaults for a project directory, its requirements and copies, and emulated links.
"""
