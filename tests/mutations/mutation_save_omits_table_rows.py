"""A table adds nothing to its module's state dict, so `torch.save` writes a file without the trained rows."""

import pytest

NAME = "save_omits_table_rows"
HAZARD = "37: a saved state dict has the dense weights but not the rows of a table"
CAUGHT_BY = ["tests/adapters/torch/test_torch_embeddings.py::test_a_save_or_copy_that_would_lack_the_rows_raises"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.adapters.pytorch.embedding.modules import TableModule

    monkeypatch.setattr(TableModule, "_save_to_state_dict", lambda *_: None)
