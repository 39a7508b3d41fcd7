"""The values that training code passes to the client and receives from it.

`spec.py` describes a model, with help from `param_groups.py` and `table_spec.py`. `tensors.py` has the results of pulls
and pushes. `consistency.py` has the consistency levels for reads. `known_files.py` has the ledgers of a stream's
files, which streams and checkpoints share.
"""
