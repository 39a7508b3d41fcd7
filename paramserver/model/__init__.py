"""What workers and servers both know about a model: its spec, its layout in blocks, and the plan of a step."""
