"""A server's monitoring: Prometheus metrics, health probes and the monitoring page.

- `watchers` serves the HTTP endpoints.
- `metrics` builds `/metrics`, and `readiness` decides the response to `/readyz`.
- `picture` merges the statuses of all nodes for `page.html`, and `model_summary` merges their models.
- `read_summary` merges the nodes' recent lookups and pulls, for the page and the commands.
- `fault_alarms` raises the alarm of an unfit node, and `alarm_history` records when alarms begin and end.
- `health`, `redundancy` and `zones` judge the health from `node_status`, for the page and the commands.
- `contribution` builds this node's part of that data from `history` and `incidents`.
- `counters`, `load`, `reads`, `steps`, `lag`, `resource_usage`, `disk_space` and `process` collect the measurements.
"""
