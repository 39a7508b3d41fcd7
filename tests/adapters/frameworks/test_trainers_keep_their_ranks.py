"""The trainers reject `Change(ranks=)` before they connect, so the model stays usable."""

import pytest
import torch

from paramserver import Change
from paramserver.errors import InvalidArgument
from paramserver.lightning import ParamServerStrategy
from paramserver.transformers import Trainer, TrainingArguments


def test_another_number_of_ranks_is_rejected_with_its_cause(tmp_path):
    options = {"change": [Change(), Change(ranks=2)]}
    with pytest.raises(InvalidArgument, match="position in the data"):
        ParamServerStrategy(name="resized", **options)
    with pytest.raises(InvalidArgument, match="position in the data"):
        Trainer(torch.nn.Linear(1, 1), TrainingArguments(str(tmp_path), use_cpu=True), optimizer_options=options)
