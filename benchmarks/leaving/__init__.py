"""Machines leave a training cluster: six at once with notice, or one after another behind a health check."""
