"""Many ranks, large models and clusters that resize: `python -m benchmarks.scale`."""
