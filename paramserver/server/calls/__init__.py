"""What every gRPC call of a server passes through, whatever its service.

- `service_table`: the one handler that gRPC gets, before the services exist.
- `handlers`: wraps each handler with parsing, limits and error handling.
- `limits`, `admission`, `connections`, `read_budget`, `pace`: overload protection.
- `futures`: awaits a callback.
"""
