"""The rows of one part of an embedding table, in memory. This package knows nothing of Raft, ranks or RPCs."""
