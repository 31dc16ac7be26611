"""Chaos testing: injects faults into a run of real processes, then audits that no contribution was lost or doubled.

Run it with `python -m tests.harness.processes.chaos_run`.
Other tests use `audit`, `audit_log` and `accounting` too.
"""
