"""Named locks and barriers."""
