"""The curves of scalars in the metadata group's state (I16 bounded-curves)."""

from pathlib import Path

from paramserver.common.checksum import crc32c
from paramserver.consensus.core.interface import Entry, EntryKind
from paramserver.server.catalogue import commands, snapshots
from paramserver.server.catalogue.commands import CommandEnvelope
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.ranks.curves import AddScalars
from paramserver.wire.job_reports import POINTS_MAX, SCALARS_MAX, Point, Series

COMPAT = Path(__file__).resolve().parents[3] / "compat"
LOSS = Series("loss", (Point(0, 5.0, 2), Point(1, 3.0, 2)), 1.5)


def restored(name):
    """Both stored snapshots have one model, whose ID is 1."""
    machine = CatalogueMachine((1, 2, 3))
    machine.restore(iter([memoryview((COMPAT / name).read_bytes())]))
    return machine


def add(machine, run, *scalars):
    payload = commands.encode(CommandEnvelope(AddScalars(run, scalars)))
    assert machine.apply(Entry(1, 100, EntryKind.NORMAL, payload, crc32c(payload))).ok


def format_of(machine):
    return next(snapshots._records(machine.snapshot())).header.format


def test_a_stored_snapshot_with_a_curve_is_restored():
    assert restored("catalogue-8.snapshot").curves == {1: (LOSS,)}


def test_a_snapshot_keeps_the_previous_format_until_a_model_has_a_curve():
    machine, other = restored("catalogue-7.snapshot"), CatalogueMachine((1, 2, 3))
    add(machine, 2, LOSS)  # This model does not exist.
    assert (machine.curves, format_of(machine)) == ({}, 7)
    add(machine, 1, LOSS)
    other.restore(memoryview(bytes(chunk)) for chunk in machine.snapshot())
    assert (other.curves, format_of(machine)) == ({1: (LOSS,)}, 8)


def test_a_long_run_keeps_every_value_in_a_limited_number_of_points():
    machine = restored("catalogue-7.snapshot")
    for first in range(0, 10_000, 100):
        add(machine, 1, Series("loss", tuple(Point(first + at, 1.0, 1) for at in range(100)), 1.0))
    add(machine, 1, *(Series(str(name), LOSS.points, 0.0) for name in range(SCALARS_MAX)))
    loss, *others = machine.curves[1]
    assert POINTS_MAX // 2 <= len(loss.points) <= POINTS_MAX
    assert (sum(point.count for point in loss.points), loss.points[-1].step) == (10_000, 9_999)
    assert len(others) == SCALARS_MAX - 1
