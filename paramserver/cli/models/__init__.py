"""The commands that work on models, through the client library.

- `models` and `export` implement `paramserver model`. `runs` adds what is specific to a `Run`.
- `rows` implements `paramserver table`, and `table_usage` formats the sizes of tables.
- `weights` publishes and follows weights, and `serve` serves predictions from them.
"""
