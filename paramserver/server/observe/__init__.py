"""A server's monitoring: Prometheus metrics, health probes and the monitoring page.

- `watchers` serves the HTTP endpoints.
- `metrics` builds `/metrics`, and `readiness` decides the response to `/readyz`.
- `picture` merges the statuses of all nodes for `page.html`, and `model_summary` merges their models.
- `contribution` builds this node's part of that data from `history` and `incidents`.
- `counters`, `load`, `steps`, `lag`, `disk_space` and `process` collect the measurements.
"""
