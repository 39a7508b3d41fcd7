"""The Flower integration."""
