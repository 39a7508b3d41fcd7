"""docs/internals/extending.md shows the code as it is, and names every place that has to be touched."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from paramserver.cli import flags
from paramserver.numerics.codecs import SCHEMES
from paramserver.numerics.optimizers import OPTIMIZERS
from paramserver.numerics.types import Codec, GradientCodec
from paramserver.server.catalogue import commands as catalogue_commands
from paramserver.server.features import KNOWN_TO_ALL
from paramserver.server.shard import commands as shard_commands
from paramserver.v1 import paramserver_pb2 as pb

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/internals/extending.md").read_text()
SHOWN = re.findall(r"```python\n# (\S+)\n(.*?)```", PAGE, re.DOTALL)


@pytest.mark.parametrize(("file", "code"), SHOWN, ids=[file for file, _ in SHOWN])
def test_the_code_that_is_shown_is_that_of_the_file(file: str, code: str) -> None:
    """Line by line in its order, with others left out between them."""
    lines = iter((ROOT / file).read_text().splitlines())
    for line in code.splitlines():
        assert line.strip() in ("", "...") or any(line == there for there in lines), f"{file}: {line}"


def test_every_kind_is_shown() -> None:
    assert len(re.findall("^## ", PAGE, re.MULTILINE)) == 7
    assert PAGE.count("```python") == len(SHOWN) >= 9


@pytest.mark.parametrize("kind", sorted(OPTIMIZERS.keys() - KNOWN_TO_ALL))
def test_an_optimizer_is_named_in_its_file_and_in_the_list(kind: str) -> None:
    """And where its function is public: nothing else has to know it, except the adapters that translate others',
    the simulator, whose seeds must keep drawing from one list, and tables, which have their own row optimizers."""
    command = ("git", "grep", "-liw", kind, "--", "*.py", "*.proto", ":!tests", ":!benchmarks", ":!examples")
    command += tuple(f":!{path}" for path in ("*torch*", "*transformers*", "*lightning*", "*lab/simulation/*"))
    command += (":!worker/adapters/jax/optax_chain.py",)
    command += tuple(f":!{path}" for path in ("*table*", "*/_old_pickles.py", "*/known_answers.py"))
    found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.split()
    folder = "paramserver/numerics/optimizers"
    assert set(found) == {"paramserver/__init__.py", f"{folder}/__init__.py", f"{folder}/{kind}.py"}


def test_a_codec_has_one_name_everywhere() -> None:
    names = [codec.name for codec in Codec]
    assert [codec.name for codec in (Codec.FP32, *SCHEMES)] == names
    assert list(flags.CODECS) == [name.lower() for name in names]
    every = (*Codec, *GradientCodec)
    assert list(flags.GRADIENT_CODECS) == [codec.name.lower() for codec in every]
    assert pb.Codec.items() == [("CODEC_UNSPECIFIED", 0), *((codec.name, codec.value) for codec in every)]


@pytest.mark.parametrize(
    ("message", "decode", "prefix", "error"),
    [
        (pb.ShardCommand, shard_commands.decode, b"\x10\x01", shard_commands.MalformedCommand),
        (pb.CatalogueCommand, catalogue_commands.decode, catalogue_commands.PREFIX, catalogue_commands.BadCommand),
    ],
    ids=["data groups", "group 0"],
)
def test_every_command_of_the_protocol_is_known(message: type, decode: object, prefix: bytes, error: type) -> None:
    """One that is missing in the table is a KeyError on every replica, when it is applied."""
    missing = []
    for field in message.DESCRIPTOR.oneofs_by_name["kind"].fields:  # type: ignore[attr-defined]
        made = message()
        getattr(made, field.name).SetInParent()
        try:
            decode(prefix + made.SerializeToString())  # type: ignore[operator]
        except KeyError:
            missing.append(field.name)
        except error as wrong:  # an empty spec, or that KeyError in its clothes
            missing += [field.name] if field.name in str(wrong) else []
    assert missing == []
