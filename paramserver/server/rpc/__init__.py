"""The gRPC services of a server. They validate requests and convert between protobuf and internal types.

Training and reading:

- `data`: the `Data` service, which serves push streams and pulls. Start here.
- `lane_server`, `lane_pull_server`, `lane_pool`: the TCP data connections (lanes) that carry blocks outside gRPC.
- `outbox`: the replies that are queued for a push stream.
- `pull`, `freshness`, `turns`, `read_budget`: the versions, consistency, order and memory limits of pulls.
- `tables`, `rank_values`: lookups in embedding tables, and small per-rank values.
- `prepared`, `prepared_lane`, `local_rows`: lookups on prepared connections.
- `read_meter`: counts and times the reads that use gRPC.
- `reader`: the `Reader` service, which reads rows and tensors by name for clients in other languages.
- `watch`: announces leaders to clients.
- `health`, `reflection`: gRPC's standard health check and reflection.

Metadata and administration:

- `catalogue`, `stream_capacity`, `locks`: models, sessions, ranks, locks and barriers.
- `admin`, `reshape`, `tokens`, `backup`: the `Admin` service.

Calls between nodes:

- `groups`: the known members and leaders of all Raft groups.
- `execute`, `node_client`, `orders`, `unary_client`: how the metadata group's leader controls other nodes.

Shared by all services:

- `service_table`: the one handler that gRPC gets, before the services exist.
- `calls`: wraps each handler with parsing, limits and error handling.
- `limits`, `admission`, `connections`: overload protection.
- `futures`: awaits a callback.
"""
