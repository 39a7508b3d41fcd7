"""What a server does next (`membership/states.py`), checked for every input (I2, I8, I9)."""

from itertools import product

import pytest

from paramserver.server.membership.states import (
    Action,
    Findings,
    Handshakes,
    Record,
    Rival,
    State,
    decide,
    stored_state,
)

FLAGS = ("is_unused_founder", "is_stranded", "is_replaceable_ruin")
FINDINGS = [
    Findings(handshakes=handshakes, record=record, rival=rival, **dict(zip(FLAGS, flags, strict=True)))
    for handshakes, record, rival, *flags in product(Handshakes, Record, Rival, *[(False, True)] * len(FLAGS))
]
NUMBERED = [state for state in State if state is not State.UNNUMBERED]
DECISIONS = [(state, found, decide(state, found)) for state, found in product(NUMBERED, FINDINGS)]
TAKING_PART = (Action.FOUND, Action.CONNECT, Action.START, Action.ANNOUNCE)


def causes_of(*actions):
    causes = [(state, found) for state, found, action in DECISIONS if action in actions]
    assert causes
    return causes


def test_a_server_without_a_number_only_applies_for_one():
    assert {decide(State.UNNUMBERED, found) for found in FINDINGS} == {Action.APPLY}
    assert {action for *_, action in DECISIONS} == set(Action) - {Action.APPLY}


def test_exactly_the_outdated_directories_retire():
    for state, found, action in DECISIONS:
        assert (action is Action.RETIRE) == (state is State.OUTDATED or found.handshakes is Handshakes.OUTDATED)


@pytest.mark.parametrize(("activated", "joined"), list(product((False, True), repeat=2)))
def test_a_retired_directory_starts_as_outdated(activated, joined):
    assert stored_state(outdated=True, activated=activated, joined=joined) is State.OUTDATED


def test_a_listed_directory_is_set_aside_only_if_it_has_no_model():
    for _, found in causes_of(Action.SET_ASIDE):
        has_yielded = found.is_unused_founder and found.rival is Rival.IN_USE
        assert found.record is Record.SUPERSEDED or found.is_stranded or found.is_replaceable_ruin or has_yielded


def test_only_a_listed_directory_takes_part():
    assert {found.record for _, found in causes_of(*TAKING_PART)} == {Record.CURRENT}


def test_a_new_directory_takes_part_only_after_all_founders_or_the_metadata_group_accept_it():
    assert {(state, found.handshakes) for state, found in causes_of(Action.FOUND)} == {
        (State.FOUNDING, Handshakes.ALL_ACCEPTED)
    }
    assert {state for state, _ in causes_of(Action.CONNECT, Action.START)} == {State.ADMITTED, State.CONNECTED}


def test_a_rejected_server_is_not_ready():
    assert {found.handshakes for _, found in causes_of(Action.ANNOUNCE)} == {
        Handshakes.ACCEPTED,
        Handshakes.ALL_ACCEPTED,
    }


def test_a_rejection_or_a_rival_in_use_does_not_stop_a_member_with_models():
    for handshakes in (Handshakes.REJECTED, Handshakes.HAS_PREDECESSOR, Handshakes.PENDING):
        assert decide(State.SERVING, Findings(handshakes=handshakes, rival=Rival.IN_USE)) is Action.WAIT
