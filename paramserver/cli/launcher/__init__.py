"""The parts of `paramserver launch`: the workers of one machine, their standbys, and the servers that it runs."""
