"""The replicated state of published weights. `versions` applies the commands that publish and roll back."""
