"""Random sequences of training, changes, edits, backups and kills equal a plain dictionary (T8, T9, T10)."""

import pytest

from tests.process import change_sequences


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("seed", "sequences", "nodes"), [(0, 8, 1), pytest.param(1, 25, 3, marks=pytest.mark.long)])
def test_every_row_and_layer_equals_a_dictionary(seed, sequences, nodes):
    assert change_sequences.run(seed, sequences, nodes)["change"] >= sequences
