"""Split work: all machines run one script, and the server assigns each of its micro-batches to one of them.

`micro_batches` has the messages and the worker's cursor. `SplitRun` holds the server's state, which consists of the
scheduler and the records of the links, and checks each loop with `loop_comparison`. These modules know no server.
`loop_reports`, `link_verdict` and `split_run_end` connect them to the server's members and rounds.
"""
