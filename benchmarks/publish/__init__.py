"""The benchmark of publishing weights from a trainer to readers, through paramserver, Redis or a shared directory."""
