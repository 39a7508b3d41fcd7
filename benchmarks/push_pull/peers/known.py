"""The systems that `--peers` accepts, by name."""

from __future__ import annotations

from typing import TypeAlias

from benchmarks.push_pull.peers.floor import Floor
from benchmarks.push_pull.peers.gloo import Gloo
from benchmarks.push_pull.peers.ray import Ray
from benchmarks.push_pull.peers.redis import Redis
from benchmarks.push_pull.peers.torch_rpc import TorchRpc, TorchRpcFused, TorchRpcPlain

Peer: TypeAlias = type[Floor] | type[TorchRpc] | type[TorchRpcPlain] | type[Gloo] | type[Redis] | type[Ray]
PLAIN = {TorchRpc.name: TorchRpcPlain.name}
"""Variants with default malloc settings, which are measured automatically along with their peer."""
PEERS: dict[str, Peer] = {peer.name: peer for peer in (Floor, TorchRpc, TorchRpcPlain, TorchRpcFused, Gloo, Redis, Ray)}
