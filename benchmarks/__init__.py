"""Benchmarks of paramserver. Run one with `python -m benchmarks.NAME`; README.md lists them.

The manual's tables come from benchmarks/results/. A "peer" is another system that paramserver is compared
with, and "ours" means paramserver. A label such as "F1 stall" names a rule in docs/invariants.md.
"""
