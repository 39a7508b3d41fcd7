"""The catalogue's support for published weights.

- `versions` applies the commands that publish and roll back.
- `holds` runs on the leader, and keeps the versions that readers and backups still need.
"""
