"""The part of a model's tables that one data group replicates."""
