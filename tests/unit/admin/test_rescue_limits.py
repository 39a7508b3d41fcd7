"""A rescue stops the groups of a model at a moment that they have in common (W11 rescued-state-existed)."""

import random
from collections import Counter
from dataclasses import replace

import numpy as np
import pytest

from paramserver.admin.rescue_limits import CommonMoment, NoCommonMoment
from paramserver.admin.rescue_replay import ReplayedGroup
from paramserver.model.spec import Mode
from paramserver.numerics.tables.pages import Page
from paramserver.server.shard.machine.commands import EditRows, SetView
from paramserver.wire.frames import PushKind
from tests.unit.server.shard.kit import (
    MODEL,
    as_entry,
    machine_with,
    model_spec,
    opening_commands,
    update_command,
    view_of,
)
from tests.unit.server.shard.table_state import SPEC as TABLE_SPEC

ASP = model_spec(ranks=3, blocks=2, mode=Mode.ASP)
NO_ROWS = Page(np.empty(0, np.uint64), np.empty(0, np.int64), np.empty((0, 64), np.float32)).encode()


def replayed(logs, snapshots, limits):
    """Replay each group's log. Its first `snapshots[group]` commands are in a snapshot."""
    groups = []
    for group, (log, compacted) in enumerate(zip(logs, snapshots, strict=True)):
        groups.append(machine := ReplayedGroup(group, limits))
        machine.restore(iter([memoryview(bytes(chunk)) for chunk in machine_with(log[:compacted]).snapshot()]))
        for command in log[compacted:]:
            machine.apply(as_entry(command))
    return groups


def rescued(logs, snapshots, step=0):
    limit = CommonMoment(MODEL, replayed(logs, snapshots, {}), step).limit
    return [group.shards[MODEL] for group in replayed(logs, snapshots, {MODEL: limit})]


def push(block, rank, step):
    return update_command(ASP, block, step, kind=PushKind.SKIP, contributors=1 << rank, count=1)


def asp_logs():
    return [opening_commands(ASP, first=block, blocks=1) for block in (0, 1)]


def clocks_of(shards):
    return tuple(shard.block_versions[0].clocks for shard in shards)


def test_asynchronous_logs_that_end_anywhere_give_clocks_that_existed():
    """Ranks push in a random order, one push at a time. Logs end and snapshots begin at random positions."""
    outcomes = Counter()
    for seed in range(150):
        draw, logs, ticks = random.Random(seed), asp_logs(), [[0] * 3, [0] * 3]
        existed = {((0,) * 3,) * 2}
        for rank in draw.choices(range(3), k=12):
            before = tuple(ticks[0])
            for block in (0, 1):
                logs[block].append(push(block, rank, ticks[block][rank]))
                ticks[block][rank] += 1
            after = tuple(ticks[0])
            existed |= {(before, after), (after, before), (after, after)}
        logs = [log[: draw.randint(4, len(log))] for log in logs]
        try:
            found = clocks_of(rescued(logs, [draw.randint(0, len(log)) for log in logs]))
        except NoCommonMoment:
            outcomes["omitted"] += 1
            continue
        assert found in existed, seed
        assert min(map(sum, found)) == min(map(len, logs)) - 4, seed
        outcomes["half a push" if found[0] != found[1] else "complete"] += 1
    assert outcomes.keys() == {"omitted", "half a push", "complete"}


def test_abandoned_pushes_are_kept_if_they_are_known_to_be_abandoned():
    """Ranks 0 and 1 reach only the first group. A later complete push, or a view without them, shows that."""
    logs = asp_logs()
    logs[0] += [push(0, 0, 0), push(0, 1, 0)]
    with pytest.raises(NoCommonMoment, match="group 0 has pushes"):
        rescued(logs, [6, 4])
    overtaken = [[*log, push(block, 2, 0)] for block, log in enumerate(logs)]
    assert clocks_of(rescued(overtaken, [6, 4])) == ((1, 1, 1), (0, 0, 1))
    fenced = [[*log, SetView(model=MODEL, generation=1, view=view_of(ASP, 2, (0, 0, 1)))] for log in logs]
    assert clocks_of(rescued(fenced, [7, 5])) == ((1, 1, 0), (0, 0, 0))


def table_log(part, events):
    """Return a part's log, in which "+" is a step and each letter is an edit."""
    create, *opening = opening_commands(TABLE_SPEC, blocks=0)
    log = [replace(create, part=part, parts=2), *opening]
    for at, event in enumerate(events):
        if event == "+":
            log.append(update_command(TABLE_SPEC, 1 + part, events[:at].count("+"), kind=PushKind.SKIP))
        else:
            log.append(EditRows(model=MODEL, generation=1, table=0, page=NO_ROWS, edit_id=event.encode(), after=0))
    return log


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("+ab", "+ab", ["ab", "ab"]),
        ("+abc", "+a", ["a", "a"]),
        ("+ab++c", "+a", ["a", "a"]),
        ("+a|b", "+a", ["a", "a"]),
        ("+ab|", "+a", None),
        ("a+|", "+", ["a", ""]),  # The step shows that the writer abandoned the edit.
        ("+ab", "+b", ["ab", "b"]),
        ("++a", "+a", ["a", "a"]),  # The edit followed half a step.
    ],
)
def test_the_last_edit_is_kept_only_if_every_part_has_it(first, second, expected):
    """A "|" marks the end of the first part's snapshot."""
    logs = [table_log(0, first.replace("|", "")), table_log(1, second)]
    snapshots = [3 + max(0, first.find("|")), 0]
    if expected is None:
        with pytest.raises(NoCommonMoment, match="a write or deletion"):
            rescued(logs, snapshots, step=1)
        return
    shards = rescued(logs, snapshots, step=1)
    assert [b"".join(one.edits.recent).decode() for one in shards] == expected
    assert [one.lowest_version for one in shards] == [1, 1]
