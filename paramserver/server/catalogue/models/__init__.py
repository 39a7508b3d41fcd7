"""Creating, loading, sharding and deleting models, and changing their learning rate."""
