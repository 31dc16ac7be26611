"""The supervisor of `loscar run`, which trains a built-in task on emulated machines."""
