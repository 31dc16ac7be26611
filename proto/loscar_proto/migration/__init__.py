"""Converts what earlier releases have stored to the current format. No other code knows an earlier format.

docs/compatibility.md lists the formats. A migration deletes nothing, and each of its steps is atomic and may be
repeated, so the next command completes one that was interrupted.

| Module | Converts |
|---|---|
| `directories` | The directory of `loscar launch`, a run's directory, and the workers' states |
| `checkpoints` | A checkpoint, in memory, because the file may be large, read-only or another run's |
| `workspaces` | A project's directory on a host |
"""
