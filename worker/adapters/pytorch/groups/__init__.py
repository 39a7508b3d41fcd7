"""A rank that is a DDP or FSDP2 process group."""
