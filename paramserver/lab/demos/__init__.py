"""The demos: each trains on local processes, kills some of them, and checks the result."""
