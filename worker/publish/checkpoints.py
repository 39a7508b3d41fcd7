"""Reads the tensors of a checkpoint on disk, so that they can be published.

The result is always a complete model, never a single shard. No code from a file is executed.
"""

from __future__ import annotations

import contextlib
import json
import pickle
import re
import zipfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from paramserver.common.listing import listed
from paramserver.errors import CheckpointError, InvalidArgument, ParameterServerError, ProtocolError
from paramserver.model.spec import NonFinite
from paramserver.worker.publish.compression import KEY, decompress
from paramserver.worker.publish.contents import NamedTensors, checked, written
from paramserver.worker.publish.names import unwrapped

INDEX = ".index.json"
TORCH = (".pt", ".pth", ".bin", ".ckpt")
FILES = (".safetensors", ".npz", *TORCH)
STANDARD = ("model.safetensors", f"model.safetensors{INDEX}", "pytorch_model.bin", f"pytorch_model.bin{INDEX}")
"""The standard file names, in the order in which Transformers looks for them."""
STATE_DICT_KEYS = ("state_dict", "model_state_dict", "model", "module")
_TRAINER_STATE = re.compile(r"(training_args|optimizer|scheduler|scaler|rng_state(_\d+)?)\.\w+")
_SHARD = re.compile(r".*-\d+-of-0*([2-9]|[1-9]\d+)(\.\w+)+")
_CORRUPTED = "the file is corrupted or incomplete"
_EXACT_INTEGERS = {"bf16": 2**8, "fp16": 2**11}

Report = Callable[[str], None]


def read(path: Path, key: str | None = None, report: Report = lambda _: None) -> Mapping[str, Any]:
    """Read a weights file, the index of a sharded checkpoint, or a directory that contains either.

    `key` selects the state dict inside a PyTorch file, with dots between nested keys. `report` receives messages about
    what was chosen or skipped. Raises InvalidArgument or CheckpointError.
    """
    if path.is_dir():
        path = _find(path)
        report(f"reading {path}")
    if key is not None and path.suffix.lower() not in TORCH:
        raise InvalidArgument(f"--key does not apply to {str(path)!r}", "use it with a single PyTorch file")
    if path.name.endswith(INDEX):
        return _sharded(path, report)
    _reject_shard(path)
    tensors = _file(path, key, report)
    return _without_wrappers(tensors, report) if path.suffix.lower() in TORCH else tensors


def rounded_integers(tensors: Mapping[str, Any], dtype: str | None) -> list[str]:
    """Return the names of integer-valued float32 tensors that `dtype` may not represent exactly.

    Such a tensor holds only integers, and at least one of them is too large for `dtype`. These tensors occur because
    a model that is trained on the servers has its integer buffers stored as float32, also in checkpoints and exports.
    """
    limit = _EXACT_INTEGERS.get(dtype or "")
    if limit is None or not isinstance(tensors, NamedTensors):
        return []
    floats = ((name, tensors[name]) for name, (kind, _, _) in tensors.tensors.items() if kind == "F32")
    return [name for name, one in floats if np.abs(one).max(initial=0) > limit and np.array_equal(one, np.rint(one))]


def default_name(path: Path) -> str:
    """Return the name of the directory, or the name of the file without its extension."""
    if path.name.endswith(INDEX):
        path = path.parent
    return path.resolve().name if path.is_dir() else path.stem


def _find(directory: Path) -> Path:
    with reading(directory):
        names = sorted(one.name for one in directory.iterdir() if not one.name.startswith(".") and not one.is_dir())
    found = (
        [name for name in STANDARD if name in names][:1]
        or [name for name in names if name.endswith(INDEX)]
        or [name for name in names if name.lower().endswith(FILES) and not _TRAINER_STATE.fullmatch(name)]
    )
    if not found:
        raise InvalidArgument(
            f"{str(directory)!r} is a directory without weights",
            f"expected {STANDARD[0]}, an index or another weights file in it",
        )
    if len(found) > 1 and not all(_SHARD.fullmatch(name) for name in found):
        raise InvalidArgument(
            f"the directory {str(directory)!r} contains several weights files: {listed(found, ', ')}",
            "name the file to publish",
        )
    return directory / found[0]


def _reject_shard(path: Path) -> None:
    for index in path.parent.glob(f"*{INDEX}"):
        with contextlib.suppress(CheckpointError, InvalidArgument):
            shards = set(_weight_map(index).values())
            if path.name in shards and len(shards) > 1:
                break
    else:
        if _SHARD.fullmatch(path.name):
            raise InvalidArgument(
                f"{str(path)!r} is one shard of a checkpoint, and its index is missing",
                f"put all shards and their *{INDEX} file in one directory, and publish that directory",
            )
        return
    raise InvalidArgument(f"{str(path)!r} is only one of {len(shards)} shards", f"publish {str(index)!r} instead")


def _weight_map(index: Path) -> dict[str, str]:
    """Read an index file, and return its mapping from tensor names to file names."""
    with reading(index):
        found = json.loads(index.read_bytes())
    places = found.get("weight_map") if isinstance(found, dict) else None
    if not places or not isinstance(places, dict) or not all(isinstance(one, str) for one in places.values()):
        raise CheckpointError(f"{str(index)!r} is not a checkpoint index", "expected a weight_map of tensors to files")
    return places


def _sharded(index: Path, report: Report) -> Mapping[str, Any]:
    places = _weight_map(index)
    files = sorted(set(places.values()))
    if missing := [file for file in files if not (index.parent / file).is_file()]:
        raise CheckpointError(
            f"{str(index)!r} lists shards that do not exist: {listed(missing, ', ')}", "copy the whole checkpoint"
        )
    shards = []
    found: dict[str, str] = {}
    for file in files:
        shard = _file(index.parent / file, None, report)
        for name in shard:
            if found.setdefault(name, file) != file:
                raise CheckpointError(f"tensor {name!r} is in both {found[name]} and {file}", "save the model again")
        # Convert each shard to `NamedTensors`, which keeps the stored types. NumPy arrays cannot hold bfloat16.
        shards.append(shard if isinstance(shard, NamedTensors) else _contents(shard))
    for name, file in places.items():
        if found.get(name) != file:
            raise CheckpointError(
                f"{str(index)!r} lists tensor {name!r} in {file}, which does not contain it",
                "the index and the shards belong to different checkpoints",
            )
    return NamedTensors.joined(shards)


def _contents(tensors: Mapping[str, Any]) -> NamedTensors:
    return NamedTensors(written(checked(tensors, None, NonFinite.ALLOW)).raw)


def _file(path: Path, key: str | None, report: Report) -> Mapping[str, Any]:
    kind = path.suffix.lower()
    with reading(path):
        path.stat()
        if kind == ".safetensors":
            file = NamedTensors(np.fromfile(path, np.uint8))
            if KEY not in file.metadata:
                return file
            if (exported := decompress(file)).tables:
                cause = f"{str(path)!r} has embedding tables, which published weights cannot contain"
                raise InvalidArgument(cause, "serve the file with `paramserver serve --weights`")
            return exported._contents
        if kind == ".npz":
            return _arrays(path)
        if kind in TORCH:
            return _state_dict(path, key, report)
    raise InvalidArgument(
        f"{str(path)!r} has an unsupported file type", f"expected {', '.join(FILES)}, *{INDEX} or a directory"
    )


@contextlib.contextmanager
def reading(path: Path) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError:
        raise InvalidArgument(f"{str(path)!r} does not exist") from None
    except ProtocolError as error:
        raise CheckpointError(f"{str(path)!r}: {error.cause}", error.hint or _diagnosis(path)) from None
    except ParameterServerError:
        raise
    except OSError as error:
        raise CheckpointError(f"{str(path)!r} could not be read: {error.strerror or error}") from None
    except Exception as error:  # zipfile, zlib, NumPy and PyTorch each raise their own exception types.
        raise CheckpointError(f"{str(path)!r} cannot be read: {error!r}"[:300], _diagnosis(path)) from None


def _diagnosis(path: Path) -> str:
    with contextlib.suppress(OSError), path.open("rb") as file:
        if file.read(32).startswith(b"version https://git-lfs"):
            return "it is a Git LFS pointer: run `git lfs pull`"
    return _CORRUPTED


def _arrays(path: Path) -> dict[str, Any]:
    """Read a .npz file. Raises ProtocolError if an array is not numeric. NumPy's errors propagate."""
    arrays = {}
    with np.load(path, allow_pickle=False) as found:
        for name in found.files:
            try:
                arrays[name] = found[name]
            except ValueError as error:
                if "allow_pickle" not in str(error):
                    raise
                raise ProtocolError(f"tensor {name!r} holds Python objects", "expected numbers") from None
            if arrays[name].dtype.kind == "V":
                raise ProtocolError(
                    f"tensor {name!r} has a type that .npz files cannot describe, such as bfloat16",
                    "save it as .safetensors",
                )
    return arrays


def _state_dict(path: Path, key: str | None, report: Report) -> dict[str, Any]:
    try:
        import torch
    except ImportError:
        raise InvalidArgument(
            f"reading {str(path)!r} needs PyTorch", "install torch, or convert the file to .safetensors"
        ) from None
    save_again = "save only the weights: torch.save(model.state_dict(), path)"
    try:
        loaded = torch.load(path, map_location="cpu", weights_only=True, mmap=zipfile.is_zipfile(path))
    except (pickle.UnpicklingError, RuntimeError) as error:
        if not (found := re.search(r"Unsupported global: GLOBAL (\S+)|(TorchScript)", str(error))):
            raise
        raise CheckpointError(
            f"{str(path)!r} contains Python objects ({found[1] or found[2]}), and loading them could execute code",
            save_again,
        ) from None
    choices = dict(_candidates(loaded, torch.Tensor))
    if not choices:
        raise CheckpointError(f"{str(path)!r} contains no state dict", save_again)
    nested = [one for one in choices if one]
    if key is None:
        # No key was given, so guess which mapping is the state dict. The top level is not always the right choice,
        # because a training checkpoint can store single tensors there, such as the loss.
        usual = [one for one in nested if all(word in STATE_DICT_KEYS for word in one.split("."))]
        likely = usual or [one for one in choices if one or any(map(_is_parameter, choices[one].items()))] or [""]
        key = likely[0] if len(likely) == 1 else None
    if key is None or (key := key.strip(".")) not in choices:
        cause = "contains several state dicts" if key is None else f"has no state dict under {key!r}"
        keys = listed((one or ". (the top level)" for one in choices), ", ")
        raise InvalidArgument(f"{str(path)!r} {cause}", f"choose one with --key: {keys}")
    if key:
        others = listed((one for one in nested if one != key), ", ")
        report(f"using the state dict under {key!r}" + (f"; --key selects another one: {others}" if others else ""))
    tensors = {name: value.detach() for name, value in choices[key].items() if isinstance(value, torch.Tensor)}
    if skipped := [str(name) for name in choices[key] if name not in tensors]:
        report(f"skipping entries that are not tensors: {listed(skipped, ', ')}")
    return tensors


def _is_parameter(entry: tuple[Any, Any]) -> bool:
    """Return whether a (name, tensor) pair looks like a parameter, and not like a loss or an RNG state."""
    return bool(getattr(entry[1], "ndim", 0) and entry[1].is_floating_point())


def _candidates(value: Any, tensor: type, key: str = "") -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the key and value of each nested mapping that directly contains tensors, except optimizer states."""
    if not isinstance(value, Mapping) or "param_groups" in value:
        return
    if any(isinstance(one, tensor) for one in value.values()):
        yield key, value
    for name, inner in value.items():
        yield from _candidates(inner, tensor, f"{key}.{name}" if key else str(name))


def _without_wrappers(tensors: Mapping[str, Any], report: Report) -> Mapping[str, Any]:
    names = unwrapped(map(str, tensors))
    if renamed := next((name for name, plain in names.items() if name != plain), None):
        report(f"removing wrapper prefixes from tensor names: {renamed} becomes {names[renamed]}")
    return {names[str(name)]: value for name, value in tensors.items()}
