"""The standard PyTorch training recipe on paramserver, compared with DistributedDataParallel (DDP)."""
