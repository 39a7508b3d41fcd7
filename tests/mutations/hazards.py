"""The hazard numbers that need a mutation. `NOT_YET` maps each exempt number to the reason."""

KNOWN_BUGS = range(1, 42)
"""Each number identifies a class of bug that another system has shipped."""
NOT_YET: dict[int, str] = {}
