"""Split work: all machines run one script, and the server assigns each of its micro-batches to one of them.

`micro_batches` has the messages and the worker's cursor. `SplitRun` holds the server's scheduler, and checks each
loop with `loop_comparison`. The scheduler keeps a `scheduled_worker` for each loop, the `ledger`, the `loop_end`,
the `pause` and the `tick_rescue`, and calls the pure `window_planner`.

These modules know no server. The package `server.coordination` connects them to its members and rounds.
"""
