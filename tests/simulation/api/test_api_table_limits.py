"""Full tables and dropped initial rows."""

from functools import partial

import numpy as np
import pytest

import paramserver
from paramserver import errors
from tests.process.table_limits_helpers import KEYS, step, tables


@pytest.mark.parametrize("options", [{}, {"mode": paramserver.asp()}], ids=["synchronous", "asynchronous"])
@pytest.mark.rotating(1)
def test_full_table_warns_once_and_grows_when_reopened_larger(client, caplog, options):
    """A table keeps 100 of 300 keys. Reopening it with a higher `max_rows` admits the rest, and it never shrinks."""
    name, dropping = f"full-{len(options)}", partial(tables, when_full="drop")
    with client.model(name, tables=dropping(100), rank=0, **options) as model:
        step(model)
        assert np.count_nonzero(step(model)) == 100
    for max_rows in (100_000, 100):
        client.model(name, tables=dropping(max_rows), **options).close()
    with client.model(name, tables=dropping(100), rank=0, **options) as model:
        assert (model.step, model.spec.tables[0].max_rows) == (2, 100_000)
        assert sorted(step(model)) == [-3] * 100 + [-1] * 200
    assert caplog.text.count(f"table 'ids' of model '{name}' is full (max_rows=100)") == 1
    with pytest.raises(errors.SpecMismatch, match="admit_after"):
        client.model(name, tables=dropping(200_000, admit_after=2), **options)
    assert client.describe(name).spec.tables[0].max_rows == 100_000


def test_a_table_that_is_full_only_within_a_step_warns(client, caplog):
    """New keys overflow the table in the step in which the old rows expire. The client still logs a warning."""
    with client.model("expiring", tables=tables(100, expire_after_steps=1, when_full="drop"), rank=0) as model:
        step(model, KEYS[:90])
        step(model, KEYS[100:200])
    assert "'expiring' is full" in caplog.text


def test_ignored_initial_rows_are_reported(client, caplog):
    """A model already exists without the given initial rows. Opening it raises before the first step and warns after
    it.
    """
    spec, rows = tables(1000, init_scale=0.01), {"ids": (KEYS, np.ones((300, 1), np.float32))}
    with client.model("race", tables=spec, rank=0) as first:
        for given in (rows, {"ids": lambda: [rows["ids"]]}):
            with pytest.raises(errors.FailedPrecondition, match="table 'ids' of model 'race' lacks initial_rows"):
                client.model("race", tables=spec, initial_rows=given)
        step(first, KEYS[:250])
    with client.model("restarted", tables=spec, rank=0, initial_rows=rows) as model:
        client.model("restarted", tables=spec, initial_rows=rows)
        step(model, gradient=0.5)
    client.model("restarted", tables=spec, initial_rows=rows)
    assert not caplog.text
    client.model("race", tables=spec, initial_rows=rows)
    assert "lacks initial_rows" in caplog.text


def test_initial_rows_survive_idle_steps_and_ftrl_rate_changes(client, caplog):
    """Steps without rows do not expire pretrained rows. Zero gradients at two FTRL rates leave their values intact."""
    spec, rows = tables(1000, paramserver.ftrl(0.5, l1=0.1), expire_after_steps=2), np.full((300, 1), 3, np.float32)
    with client.model("kept", tables=spec, rank=0, initial_rows={"ids": (KEYS, rows)}) as model:
        for _ in range(3):
            model.push(rows={}, partial=True).result()
        for rate in (0.5, 0.001):
            np.testing.assert_allclose(step(model, gradient=0.0, table_rates={"ids": rate}), 3, rtol=1e-5)
    assert "has initial rows and expire_after_steps=2" in caplog.text
