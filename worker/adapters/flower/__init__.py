"""Lets a Flower ServerApp resume after a restart. `paramserver.flower` exports the public names.

- `durable`: `Durable`, which runs the rounds of a strategy and stores each one on the servers.
- `state`: captures and restores the attributes of the strategy.
- `values`: serializes the values of those attributes.
"""
