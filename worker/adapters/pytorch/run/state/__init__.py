"""What a version contains, and how a job gets and sets it.

- `state`: Holds the script's objects, and restores them in the right order.
- `modules`, `attributes`, `frozen`, `optimizers`, `gradients`, `buckets`: Get and set modules and optimizers.
- `capture`, `restore`: Copy a rank's share of the state, and read it back.
- `repetition`: Repeats and undoes the beginning of a resumed epoch.
- `changes`: Finds, rejects or applies changes to the script's set-up.
- `witness`, `results`: Check that the first step after a restart sees and produces what it did before.
"""
