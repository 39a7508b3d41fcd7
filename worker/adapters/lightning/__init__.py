"""The Lightning integration. `strategy` is the entry point."""
