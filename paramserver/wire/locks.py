"""The limits of locks and barriers that clients and servers both check."""

LEASE_MS_MIN = 100
LEASE_MS_MAX = 3_600_000
PARTIES_MAX = 1024
PARTY_BYTES = 16
NUMBER_MAX = 2**62 - 1
"""The largest barrier step or fencing token."""
