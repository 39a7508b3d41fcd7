"""The overload benchmark: clients that flood a cluster, and a monitor for its servers."""
