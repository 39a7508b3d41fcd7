"""Implements `paramserver worker`: `data` reads data sets, and `training` has the networks and the training loop."""
