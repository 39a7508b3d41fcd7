"""Runs and judges a user's training script, for `paramserver rehearse` and `chaos run`.

- `script` starts the script on a test's own cluster, and reads what its processes record.
- `resuming` checks that a restarted worker continues where it stood.
- `comparison` finds the first difference between two runs, and its likely cause.
"""
