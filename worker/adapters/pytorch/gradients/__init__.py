"""Takes gradients from `backward()` and checks that they are final."""
