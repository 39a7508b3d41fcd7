"""The commit benchmark: a small server on the real consensus runtime, its clients, and the systems compared with it."""
