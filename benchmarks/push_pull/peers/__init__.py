"""The systems that paramserver is compared with. They run in a separate environment (`make install-peers`)."""
