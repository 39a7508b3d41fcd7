"""The exhaustive search over the real cores, and tests of the search itself.

A failure prints the shortest sequence of moves that breaks a law. search/explorer.py describes the search.
"""

import random
import re
from pathlib import Path

import pytest

from paramserver.consensus.core.interface import Role
from tests.mutations import catalogue
from tests.unit.consensus.core.search import states
from tests.unit.consensus.core.search.cached_group import CachedGroup
from tests.unit.consensus.core.search.explorer import Explorer
from tests.unit.consensus.core.search.group import LiveGroup
from tests.unit.consensus.core.search.laws import Violation
from tests.unit.consensus.core.search.machine import Machine
from tests.unit.consensus.core.search.moves import call, play, possible_moves
from tests.unit.consensus.core.search.scopes import LARGE, SCOPES, SMALL


@pytest.mark.slow
@pytest.mark.rotating(2)
@pytest.mark.parametrize("scope", SMALL)
def test_no_run_of_small_scope_breaks_a_law(protocol: str, scope: str) -> None:
    explorer = Explorer(protocol, SMALL[scope])
    explorer.exhaust()
    assert explorer.positions > 500


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("scope", LARGE)
def test_no_run_of_large_scope_breaks_a_law(protocol: str, scope: str) -> None:
    explorer = Explorer(protocol, LARGE[scope])
    explorer.exhaust()
    assert explorer.positions > 10_000


@pytest.mark.parametrize(
    ("mutation", "scope", "law"),
    [
        ("quorum_read_ignores_term", "logs", "stale quorum read"),
        ("quorum_read_ignores_witness_log", "logs", "stale quorum read"),
        ("quorum_read_before_own_commit", "logs", "stale quorum read"),
        ("quorum_read_ignores_snapshot", "snapshots", "stale quorum read"),
        ("quorum_read_with_forgetful_replica", "lost_tails", "stale quorum read"),
        ("quorum_read_with_forgetful_replica", "lost_logs", "stale quorum read"),
        ("quorum_read_trusts_one_configuration", "changes", "stale quorum read"),
        ("quorum_read_ignores_old_voters", "joint_elections", "stale quorum read"),
        pytest.param("read_confirmed_by_an_earlier_term", "second_term", "stale read", marks=pytest.mark.slow),
        pytest.param("read_confirmed_by_an_earlier_term", "reads", "stale read", marks=pytest.mark.long),
        pytest.param("forwarded_read_ignores_old_voters", "joint_reads", "stale read", marks=pytest.mark.long),
        pytest.param("earlier_term_append_acknowledged", "late_logs", "durability", marks=pytest.mark.long),
    ],
)
def test_explorer_finds_known_bug(
    protocol: str, mutation: str, scope: str, law: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The scope reaches the bug, and new cores repeat the run that the explorer reports."""
    catalogue.find(mutation).install(monkeypatch)
    with pytest.raises(Violation, match=f"^{law}: .* after these moves on {protocol}"):
        Explorer(protocol, SCOPES[scope]).exhaust()


# --- states ---------------------------------------------------------------------------------------------------------


def elected_machine(protocol: str) -> Machine:
    scope = SMALL["transfers"]
    group = LiveGroup(*scope.machines(protocol))
    for move in scope.opening:
        play(group, move)
    assert group.views[1].role is Role.LEADER
    return group.machines[1]


def test_copy_is_independent_of_its_original(protocol: str) -> None:
    original = elected_machine(protocol)
    before = states.identify(original)
    copy = states.load(states.save(original))
    assert states.identify(copy) == before
    copy.run(call(1, "propose", b"x"))
    assert states.identify(copy) != before
    assert states.identify(original) == before


def test_every_field_is_part_of_the_state_or_has_a_reason(protocol: str) -> None:
    """If this fails, add the new field to `FIELDS`. Otherwise the explorer would merge states that differ in it."""
    machine = elected_machine(protocol)
    core = machine.host.core
    with_dictionary = {type(one): one for one in (machine, machine.host, machine.host.disk, core, core._election)}
    excused = " ".join(states.OTHER_FIELDS.values()).split()
    for kind, listed in states.FIELDS.items():
        fields = {name for base in kind.__mro__ for name in vars(base).get("__slots__", ())}
        fields.update(getattr(with_dictionary.get(kind), "__dict__", ()))
        assert fields - {*listed.split(), *excused} == set(), kind


@pytest.mark.parametrize("scope", SMALL)
def test_cached_states_behave_like_live_cores(protocol: str, scope: str) -> None:
    """Random runs share one cache, so a state that was merged with a different one would give another view."""
    chosen, chance = SMALL[scope], random.Random(scope)
    cached = CachedGroup(*chosen.machines(protocol))
    start = cached.state()
    kinds = [kind for kind, count in chosen.budget.items() if kind != "replay" for _ in range(count)]
    for _ in range(5):
        live = LiveGroup(*chosen.machines(protocol))
        cached.enter(start)
        for move in chosen.opening:
            play(live, move)
            play(cached, move)
        for kind in chance.sample(kinds, len(kinds)):
            moves = list(possible_moves(live, chosen, kind))
            if moves:
                move = chance.choice(moves)
                play(live, move)
                play(cached, move)
            assert (cached.views, cached.history) == (live.views, live.history)


def test_manual_lists_every_scope_with_its_size() -> None:
    page = (Path(__file__).parents[4] / "docs" / "testing.md").read_text()
    listed = re.findall(r"^\| `(\w+)` \| (small|large) \|", page, re.MULTILINE)
    assert listed == [*((name, "small") for name in SMALL), *((name, "large") for name in LARGE)]
