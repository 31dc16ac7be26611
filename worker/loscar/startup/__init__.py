"""A directory to put on PYTHONPATH, so that Python imports its `sitecustomize` module at startup."""
