"""The gRPC services of a server. They validate requests and convert between protobuf and internal types.

Training and reading:

- `data`: the `Data` service, which serves push streams and pulls. Start here.
- `tables`, `rank_values`: writes to embedding tables, and small per-rank values.
- `lookup`, `prepared`: lookups in embedding tables, as single calls and on prepared connections.
- `reader`: the `Reader` service, which reads rows and tensors by name for clients in other languages.
- `watch`: announces leaders to clients.
- `health`, `reflection`: gRPC's standard health check and reflection.

Metadata and administration:

- `catalogue`, `stream_capacity`, `unrecorded_owners`, `locks`: models, sessions, ranks, locks and barriers.
- `admin`, `block_digests`, `reshape`, `joining`, `tokens`, `backup`: the `Admin` service.
"""
