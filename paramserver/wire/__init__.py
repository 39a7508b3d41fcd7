"""What workers and servers send each other: frames, protobuf conversions, and the limits that both check."""
