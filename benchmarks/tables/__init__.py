"""A recommender with embedding tables, compared with TorchRec and DDP."""
