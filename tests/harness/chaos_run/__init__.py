"""Chaos testing: injects faults into a run of real processes, then audits that no contribution was lost or doubled.

Run it with `PYTHONPATH=tests/harness python -m chaos_run`. Other tests use `audit`, `audit_log` and `accounting` too.
"""
