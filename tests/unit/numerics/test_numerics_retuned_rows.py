"""Other hyperparameters of FTRL give the weights that its state implies."""

from dataclasses import replace

import numpy as np
import pytest

from paramserver.numerics.tables.optimizers import ftrl, retuned, rule_of, updated


@pytest.mark.parametrize("rate", [None, 0.02])
@pytest.mark.parametrize("change", [{"l1": 3.0}, {"l2": 7.0}])
def test_retuned_rows_equal_rows_that_always_had_the_new_value(change, rate):
    """After one update from zero, the state does not depend on the penalties. `rate` is that of a schedule."""
    was = ftrl(0.1, l1=0.5)
    now, gradients = replace(was, **change), np.array([[0.1], [2], [-8]], np.float32)
    old, new = (updated(rule_of(one, 0, 1, rate), np.zeros((3, 3), np.float32), gradients) for one in (was, now))
    np.testing.assert_allclose(retuned(was, now, old), new, rtol=1e-6)


def test_row_without_state_keeps_its_written_weights():
    row = np.array([[0.25, 0, 0]], np.float32)
    assert retuned(ftrl(0.1), ftrl(0.1, l1=1), row).tolist() == row.tolist()
