"""The implementation of `loscar run`, which trains a task on emulated machines."""
