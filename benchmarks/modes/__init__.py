"""Compare the synchronous and asynchronous training modes."""
