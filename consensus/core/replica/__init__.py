"""The parts of a replica that every consensus protocol shares: log, replication, reads and membership."""
