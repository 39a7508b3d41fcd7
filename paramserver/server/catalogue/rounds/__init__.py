"""Elastic training: which members take part in each round."""
