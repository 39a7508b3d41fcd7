"""Follows the script's loops.

- `progress`: Counts epochs and steps, and finds the boundaries between iterations.
- `wrapping`: Lets the Trainer and Lightning integrations find the boundary between two steps.
"""
