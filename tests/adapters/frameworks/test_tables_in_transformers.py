"""The guide's recipe trains a Hugging Face model's word embeddings in a table, and saves a complete model."""

import re
import textwrap

import pytest
import torch
import transformers

from paramserver.lab.cluster import Cluster
from tests.adapters.frameworks.transformers_helpers import ROOT


def test_the_recipe_saves_the_trained_rows_and_the_error_names_it(tmp_path, monkeypatch):
    guide = (ROOT / "docs/guide/tables-pytorch.md").read_text()
    (recipe,) = (one for one in re.findall(r"```python\n(.*?)```", guide, re.DOTALL) if "save_pretrained" in one)
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    transformers.BertModel(transformers.BertConfig(vocab_size=2000, **sizes)).save_pretrained(tmp_path / "base")
    base = transformers.AutoModel.from_pretrained(tmp_path / "base").get_input_embeddings().weight
    recipe = re.sub(r'"sentence-transformers/[^"]*"', '"base"', recipe)
    checks = """
    trained = net.get_input_embeddings()(torch.arange(2000))
    with pytest.raises(paramserver.errors.FailedPrecondition, match="to_plain"):
        net.save_pretrained("without-rows")
    """
    monkeypatch.chdir(tmp_path)
    with Cluster(1) as cluster:
        monkeypatch.setenv("PARAMSERVER_SERVERS", cluster.endpoints)
        exec(recipe + textwrap.indent(textwrap.dedent(checks), "    "), script := {"pytest": pytest})
    saved = transformers.AutoModelForSequenceClassification.from_pretrained("tuned").get_input_embeddings().weight
    assert torch.equal(saved, script["trained"])
    assert not torch.equal(saved, base)
