"""The integrations with training and inference frameworks."""
