"""The leases by which workers hold ranks, initialization and pins."""
