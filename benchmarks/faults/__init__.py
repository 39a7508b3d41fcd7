"""Measures how long faults stall paramserver and other systems, and which updates they lose."""
