"""Compares the results of chaos runs with different settings, for `paramserver chaos compare` and `chaos report`.

- `rounds` orders the runs, and `settings` groups their results and finds what differs between them.
- `measures` takes one value per run, and `intervals` computes their confidence intervals.
- `cost` estimates the training time that failures cost, with replication and with checkpoints.
- `tables` formats all of these for the terminal and the HTML page, and `samples` writes the CSV file.
"""
