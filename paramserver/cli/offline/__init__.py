"""The commands that work directly on a server's data directory, which `folder` opens."""
