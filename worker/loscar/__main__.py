"""Makes `python -m loscar` equivalent to the `loscar` command."""

from runpy import run_module

if __name__ == "__main__":
    run_module("loscar_cli", run_name="__main__")
