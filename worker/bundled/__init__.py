"""The data readers, networks and training loop of `paramserver worker`."""
