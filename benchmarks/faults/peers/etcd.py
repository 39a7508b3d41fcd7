"""Runs the drill on three etcd members. Each rank increments its counters in transactions."""

from __future__ import annotations

from benchmarks.faults.peers.system import Peer
from benchmarks.peers import etcd as peer_etcd
from benchmarks.peers.processes import SystemFailed

NODE = "benchmarks.faults.peers.etcd_node"


class Etcd(Peer):
    name = "etcd"
    label = (
        "three members, defaults; one conditional transaction per push, which stores the step; calls time out after 1 s"
    )
    durability = "fsync of a majority"

    def __init__(self) -> None:
        self.versions()
        super().__init__()

    @staticmethod
    def versions() -> dict[str, str]:
        return peer_etcd.versions()

    def start(self) -> None:
        self._etcd = peer_etcd.Etcd(self.folder)
        self.children += self._etcd.members.values()
        self._etcd.start()
        addresses = ",".join(self._etcd.addresses.values())
        for rank in range(self.ranks):
            self.worker(rank, NODE, "--addresses", addresses)

    def server_pid(self) -> int:
        leader = self._etcd.leader()
        for name, address in self._etcd.addresses.items():
            if address == leader:
                return self._etcd.members[name].pid
        raise SystemFailed("etcd has no leader")
