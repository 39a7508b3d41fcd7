"""Tests that docs/internals/extending.md matches the code and lists every file that an extension must change."""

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
from paramserver.server.shard.machine import commands as shard_commands
from paramserver.v1 import paramserver_pb2 as pb

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/internals/extending.md").read_text()
EXCERPTS = re.findall(r"```python\n# (\S+)\n(.*?)```", PAGE, re.DOTALL)


@pytest.mark.parametrize(("file", "code"), EXCERPTS, ids=[file for file, _ in EXCERPTS])
def test_code_excerpt_matches_its_source_file(file: str, code: str) -> None:
    """The excerpt's lines appear in the file in the same order. The excerpt may skip lines."""
    lines = iter((ROOT / file).read_text().splitlines())
    for line in code.splitlines():
        assert line.strip() in ("", "...") or any(line == there for there in lines), f"{file}: {line}"


def test_every_excerpt_names_its_file() -> None:
    assert PAGE.count("```python") == len(EXCERPTS)


@pytest.mark.parametrize("kind", sorted(OPTIMIZERS.keys() - {"sgd", "momentum", "adam"}))
def test_optimizer_is_named_only_in_its_module_the_registry_and_the_exports(kind: str) -> None:
    """A search for an optimizer's name finds only the four files that a new optimizer must change.

    The search excludes adapters, which translate framework optimizers; the simulator, whose seeds depend on a fixed
    list; the benchmarks, whose workloads use some; and tables, which have their own row optimizers.
    """
    command = ("git", "grep", "-liw", kind, "--", "*.py", "*.proto", ":!tests", ":!benchmarks", ":!examples")
    command += tuple(f":!{path}" for path in ("*torch*", "*transformers*", "*lightning*", "*lab/simulation/*"))
    command += (":!worker/adapters/jax/optax_chain.py", ":!paramserver/lab/gpu_check.py", ":!*chaos*")
    command += tuple(f":!{path}" for path in ("*table*", "*/_old_pickles.py", "*/known_answers.py", "*lab/bench/*"))
    command += (":!paramserver/server/features.py",)  # It lists the optimizers of the previous release.
    paths = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout.split()
    folder = "paramserver/numerics/optimizers"
    assert set(paths) == {
        "paramserver/__init__.py",
        f"{folder}/__init__.py",
        f"{folder}/{kind}.py",
        "tools/reference.py",
    }


def test_a_codec_has_one_name_everywhere() -> None:
    """The enums, the codec registry, the command-line flags and the protobuf schema list the same codecs in order."""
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
def test_every_protobuf_command_has_a_decoder(message: type, decode: object, prefix: bytes, error: type) -> None:
    """An empty command of each kind finds a decoder. A missing decoder would raise `KeyError` on every replica."""
    missing = []
    for field in message.DESCRIPTOR.oneofs_by_name["kind"].fields:  # type: ignore[attr-defined]
        command_message = message()
        getattr(command_message, field.name).SetInParent()
        try:
            decode(prefix + command_message.SerializeToString())  # type: ignore[operator]
        except KeyError:
            missing.append(field.name)
        except error as wrong:  # Either the empty spec is invalid, or this error wraps the KeyError.
            missing += [field.name] if field.name in str(wrong) else []
    assert missing == []
