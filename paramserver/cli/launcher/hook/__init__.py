"""The directory that the launcher puts on the PYTHONPATH of a Python worker. It must hold no other module."""
