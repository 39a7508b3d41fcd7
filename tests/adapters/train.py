"""The main script that `new_process` pretends to run. A DataLoader's processes import it, so it must exist."""
