"""Registers the kinds of faults, with their cluster requirements and their random parameters.

A fault is a generator function with the `fault` decorator:

    @fault("kill_leader", rows=(1,), hold_s=(0.4, 0.8))
    def kill_leader(scene: Scene, draw: Draw) -> Injection:
        group, node = scene.leader(draw)
        scene.cluster.kill(node)
        yield f"node {node}, leads group {group}"  # The fault is active for 0.4 to 0.8 s.
        scene.cluster.start_server(node)  # This removes the fault.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TypeAlias

from paramserver.lab.chaos.scene import Draw, Scene
from paramserver.processes.errors import ProcessError

Injection: TypeAlias = Generator[str]
"""A generator that injects a fault, yields a description of its target, and removes the fault when resumed."""
HOLD = "hold_s"


class Need(StrEnum):
    LINKS = "links"
    """A proxy between the nodes."""
    HOSTS = "hosts"
    """A network namespace for each node. If namespaces are available, a fault with `on_hosts=True` uses them instead of
    the proxy (LINKS).
    """
    SEAMS = "seams"
    """Servers started with `--fault-injection`, whose disks, clocks and data connections can be made to fail."""


class During(StrEnum):
    """The expected behavior of training while a fault is active."""

    STEPS = "steps"
    """Training must continue. If it stalls, the run reports a hang."""
    WAITS = "waits"
    """Training may stall until the fault is removed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Kind:
    """A kind of fault.

    Attributes:
        rows: The rows of the fault table in tests/matrix.md that this kind covers.
        ranges: The lowest and highest value of each random parameter.
        follower: Whether the target is a node that leads no group, so that steps should not slow down.
        recovers_s: The time limit for the cluster to become healthy after the fault is removed.
        ends_servers: Whether the fault makes a server process exit.
        why_not: The reason why this kind cannot be run, or "" if it can.
        on_hosts: Whether the fault uses only `Cluster.network`, and can therefore run on network namespaces.
    """

    name: str
    inject: Callable[[Scene, Draw], Injection]
    rows: tuple[int, ...]
    needs: frozenset[Need]
    during: During
    follower: bool
    ranges: Mapping[str, tuple[float, float]]
    recovers_s: float
    ends_servers: bool
    why_not: str = ""
    on_hosts: bool = False


@dataclass(slots=True)
class Register:
    kinds: dict[str, Kind] = field(default_factory=dict)

    def add(self, kind: Kind) -> None:
        if kind.name in self.kinds:
            raise ValueError(f"fault kind {kind.name!r} is already registered")
        self.kinds[kind.name] = kind


_register = Register()


def fault(
    name: str,
    *,
    rows: tuple[int, ...],
    hold_s: tuple[float, float],
    needs: tuple[Need, ...] = (),
    during: During = During.STEPS,
    follower: bool = False,
    recovers_s: float = 30.0,
    ends_servers: bool = False,
    on_hosts: bool = False,
    **ranges: tuple[float, float],
) -> Callable[[Callable[[Scene, Draw], Injection]], Callable[[Scene, Draw], Injection]]:
    def register(inject: Callable[[Scene, Draw], Injection]) -> Callable[[Scene, Draw], Injection]:
        _register.add(
            Kind(
                name=name,
                inject=inject,
                rows=rows,
                needs=frozenset(needs),
                during=during,
                follower=follower,
                ranges={HOLD: hold_s, **ranges},
                recovers_s=recovers_s,
                ends_servers=ends_servers,
                on_hosts=on_hosts,
            )
        )
        return inject

    return register


def absent(name: str, *, rows: tuple[int, ...], why_not: str) -> None:
    """Register a kind that cannot be run. Plans skip it and report `why_not`, and injecting it raises an error."""

    def never(_scene: Scene, _draw: Draw) -> Injection:
        raise ProcessError(f"{name} cannot be run: {why_not}")
        yield ""  # This makes the function a generator, like the other faults.

    _register.add(
        Kind(
            name=name,
            inject=never,
            rows=rows,
            needs=frozenset(),
            during=During.STEPS,
            follower=False,
            ranges={},
            recovers_s=0.0,
            ends_servers=False,
            why_not=why_not,
        )
    )


def registered() -> Mapping[str, Kind]:
    """Return the kinds registered so far, by name. Use `faults.all_kinds` to import and get all of them."""
    return _register.kinds
