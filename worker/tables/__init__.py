"""The client's side of embedding tables: lookups, row gradients and initial rows."""
