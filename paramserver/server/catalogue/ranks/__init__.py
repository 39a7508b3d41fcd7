"""The leases on ranks, on the initialization of models and on pins. `leases` decides when they expire."""
