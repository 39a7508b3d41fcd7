"""Errors, checksums and operating system utilities that every other package may import."""
