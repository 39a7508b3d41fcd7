"""The state that a restarted rank restores: tracked objects, data loaders and random number generators."""
