"""The nodes of the cluster, and the replicas that move between them."""
