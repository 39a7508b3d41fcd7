"""The ledger of the online stories accepts right reads, and names the check that a wrong one fails."""

import math

import numpy as np
import pytest

from paramserver.consensus.simulation.errors import Violated
from paramserver.lab.simulation.online.counter import KEYS, ROWS_TO_DELETE, SEEN, SUMS
from paramserver.lab.simulation.online.events import Level
from paramserver.lab.simulation.online.ledger import Ledger, Read
from paramserver.lab.simulation.online.readers import promised_age_ms


@pytest.fixture
def ledger():
    """Events 1 and 2 were pushed with a rate of 1, and event 1 was acknowledged at 1 s."""
    ledger = Ledger(reads_prove=True)
    ledger.offer([1, 2], {SEEN: 1.0}, step=0)
    ledger.acknowledge([1], [SEEN], now_s=1)
    return ledger


def read(values, *, reader="one", at_s=2, age_ms=math.inf, table=SEEN):
    changes = np.zeros((len(KEYS), 1))
    changes[list(values), 0] = list(values.values())
    return Read(reader=reader, changes={table: changes}, began_s=at_s, ended_s=at_s + 0.1, age_ms=age_ms)


@pytest.mark.parametrize(
    ("wrong", "check"),
    [
        (read({1: 2}), "an event counts more than once"),
        (read({1: 1.25}), "an event counts more than once"),
        (read({1: math.nan}), "an event counts more than once"),
        (read({1: 4}), "a push gets another rate"),
        (read({3: 1}), "a read shows what was never sent"),
        (read({}, age_ms=0), "a read lacks an acknowledged update"),
        (read({}, age_ms=900), "a read lacks an acknowledged update"),
    ],
)
def test_a_wrong_read_fails(ledger, wrong, check):
    with pytest.raises(Violated, match=check):
        ledger.check(wrong)


@pytest.mark.parametrize("right", [read({}), read({}, age_ms=1100), read({1: 1}, age_ms=0), read({2: 1})])
def test_a_right_read_passes(ledger, right):
    ledger.check(right)
    assert ledger.checked == 1


def test_only_the_same_reader_must_not_go_back(ledger):
    ledger.check(read({1: 1}))
    ledger.check(read({}, reader="another"))
    with pytest.raises(Violated, match="a read goes back: one no longer sees event 1"):
        ledger.check(read({}))


def test_a_deleted_row_must_not_return(ledger):
    ledger.edited.add(ROWS_TO_DELETE[0])
    ledger.check(read({ROWS_TO_DELETE[0]: -1}, table=SUMS))
    with pytest.raises(Violated, match="no longer sees the deletion"):
        ledger.check(read({}, table=SUMS))


def test_a_linearizable_read_must_show_what_an_earlier_read_has_shown(ledger):
    ledger.check(read({1: 1, 2: 1}))
    ledger.check(read({1: 1}, reader="concurrent", at_s=2.05, age_ms=0))
    with pytest.raises(Violated, match="without event 2"):
        ledger.check(read({1: 1}, reader="later", at_s=3, age_ms=0))


def test_a_stated_age_must_not_exceed_the_limit():
    assert promised_age_ms("one", Level.FRESH, 200) == 200
    with pytest.raises(Violated, match="a read exceeds its limit"):
        promised_age_ms("one", Level.FRESH, 201)


def test_a_copy_must_have_what_was_acknowledged_before_it_began(ledger):
    moment = ledger.moment()
    ledger.acknowledge([2], [SEEN], now_s=2)
    ledger.restored(moment).check(read({1: 1}, at_s=3, age_ms=0))
    with pytest.raises(Violated, match="known before the copy began"):
        ledger.restored(moment).check(read({}, at_s=0, age_ms=0))


def test_a_new_rate_is_possible_during_its_call_and_required_from_its_step(ledger):
    setting = ledger.begin_setting(4)
    ledger.check(read({2: 4}))
    ledger.rates.confirm(setting, first_step=5)
    assert (ledger.rates.factors(4), ledger.rates.factors(5)) == ({1, 4}, {4})
    with pytest.raises(Violated, match="the model reports 1 times"):
        ledger.rates.report(1, first_step=5)
