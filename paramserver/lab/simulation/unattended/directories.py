"""Copies the data directories of simulated servers, and writes the copies to the real disk."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.runtime.interface import StateMachine
from paramserver.consensus.storage.memory import MemoryFileSystem
from paramserver.lab.simulation.server import Server
from paramserver.lab.simulation.unattended.machines import Machine
from paramserver.lab.simulation.unattended.world import DATA_DIRECTORY
from paramserver.server.shard.machine.machine import ShardMachine


@dataclass(frozen=True, slots=True, kw_only=True)
class DirectoryCopy:
    """A data directory as a crash of its server would leave it. `tick` is the number of acknowledged ticks."""

    name: str
    node: NodeId
    tick: int
    groups: frozenset[GroupId]
    complete_groups: frozenset[GroupId]
    """The groups whose replica here has applied a step, and so is neither new nor being resynchronized."""
    files: dict[str, bytes]

    def export(self, root: Path) -> str:
        """Write the directory below `root` unless it is there, and return its path."""
        path = root / self.name
        if not path.exists():
            for name, content in self.files.items():
                (path / name).parent.mkdir(parents=True, exist_ok=True)
                (path / name).write_bytes(content)
        return str(path)


def copy_directory(machine: Machine, server: Server, tick: int, now_us: int) -> DirectoryCopy:
    states = {group: hosted.machine for group, hosted in server.parts.groups.hosted.items()}
    return DirectoryCopy(
        name=f"machine-{machine.node}-at-{now_us}-us",
        node=machine.node,
        tick=tick,
        groups=frozenset(states),
        complete_groups=frozenset(group for group, state in states.items() if _has_step(state)),
        files=dict(_files(machine.filesystem, DATA_DIRECTORY)),
    )


def _has_step(machine: StateMachine) -> bool:
    return isinstance(machine, ShardMachine) and any(shard.lowest_version for shard in machine.shards.values())


def _files(filesystem: MemoryFileSystem, directory: str) -> Iterator[tuple[str, bytes]]:
    for path in (f"{directory}/{name}" for name in filesystem.listdir(directory) if not name.startswith("former-")):
        if filesystem.is_folder(path):
            yield from _files(filesystem, path)
        else:
            yield path.removeprefix(f"{DATA_DIRECTORY}/"), filesystem.read(path)
