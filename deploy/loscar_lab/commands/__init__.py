"""The lab's subcommands of `loscar`."""
