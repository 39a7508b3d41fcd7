"""Step time where the network is the limit: one network namespace per host, on rate-limited links."""
