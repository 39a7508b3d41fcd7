"""Which hazards cannot be put back, and why: the rest must have a mutation."""

KNOWN_BUGS = range(1, 42)
"""Rows of the list of bugs that other systems shipped."""
NOT_YET: dict[int, str] = {}
