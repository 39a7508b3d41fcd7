"""Converts a version into a file or a distributed checkpoint that plain PyTorch reads without this package.

The entry `EXTRA` has what else a run needs to resume exactly, such as each rank's data position. It refers to the other
entries' tensors instead of repeating them. `saved` reads it.
"""

from __future__ import annotations

import copy
import secrets
import shutil
import sys
import tempfile
import warnings
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from paramserver.common.checksum import digest
from paramserver.errors import CheckpointError, InvalidArgument
from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.run.state.restore import Call, TensorCover
from paramserver.worker.adapters.pytorch.run.state.state import RANDOM
from paramserver.worker.checkpoint.save import Saved
from paramserver.worker.publish.export import write_file
from paramserver.worker.publish.runs.manifest import StoredTensor, check_stages, distinct_parts
from paramserver.worker.publish.runs.reader import Blobs, RunReader, warn_if_omitted
from paramserver.worker.publish.runs.storage import UNSUPPORTED
from paramserver.worker.tracking import replace_tensors, tensors_in

EXTRA, FORMAT = ".run", 1
SUFFIXES = (".pt", ".pth")
Ranks = list[dict[str, Any]]
"""Each rank's description of one object, with its complete state under the key "values"."""


def _fact(description: Mapping[str, Any], key: str) -> Any:
    return description["facts"].get(key) if isinstance(description["facts"], dict) else None


def _read(reader: RunReader, call: Call, names: Sequence[str]) -> dict[str, Ranks]:
    """Read objects with complete tensors. Ranks that have the same tensor under the same path share it."""
    keys = {name: [objects[name] for objects in reader.manifest.objects if name in objects] for name in names}
    found = call(reader.descriptions(key for some in keys.values() for key in some))
    objects = {name: [dict(found[key]) for key in some] for name, some in keys.items()}
    covers: dict[object, TensorCover] = {}
    for name, ranks in objects.items():
        joined: dict[object, list[StoredTensor]] = {}
        for one in ranks:
            # The optimizers of two pipeline stages use the same indices for different parameters.
            stage, one["covers"] = [other for other in ranks if _fact(other, "groups") == _fact(one, "groups")], {}
            for path, fields in one["tensors"].items():
                parts = [own := StoredTensor(*fields)]
                if own.size != own.shape:
                    key = path, id(stage[0])
                    parts = joined[key] = joined.get(key) or distinct_parts(stage, path)
                one["covers"][path] = covers.setdefault((name, path, *parts), TensorCover(parts[0], None, None))
                one["covers"][path].parts = parts
    blobs = Blobs(reader.manifest, (part.blob for cover in covers.values() for part in cover.parts))
    call(reader.fill(blobs))
    taken: set[str] = set()
    tensors = {cover: cover.build(blobs, taken) for cover in covers.values()}
    for one in (one for ranks in objects.values() for one in ranks):
        one["values"] = replace_tensors(one["state"], lambda path, _, own=one["covers"]: tensors[own[path]])  # type: ignore[misc]
    return objects


def _joined(name: str, ranks: Ranks, by_name: bool) -> Any:
    """Return rank 0's state, together with that of the other stages of a pipeline."""
    if _fact(ranks[0], "omitted") is not None:
        check_stages(name, ranks)
        state = type(ranks[0]["values"])()
        for one in ranks:
            state.update((key, value) for key, value in one["values"].items() if key not in state)
        warn_if_omitted(name, ranks)
        return state
    stages = list({repr(_fact(one, "groups")): one for one in reversed(ranks)}.values())
    stages.sort(key=lambda stage: next(at for at, one in enumerate(ranks) if one is stage))
    if (
        _fact(ranks[0], "groups") is None
        or "param_groups" not in ranks[0]["values"]
        or (len(stages) == 1 and not by_name)
    ):
        return ranks[0]["values"]
    groups: dict[int, dict[str, Any]] = {}
    moments: dict[str, Any] = {}
    for one in stages:
        for at, (group, names) in enumerate(zip(one["values"]["param_groups"], one["facts"]["groups"], strict=True)):
            known = groups.setdefault(at, group | {"params": []})["params"]
            known += [key for key in names if key not in known]
            own = one["values"]["state"]
            moments |= {key: own[index] for key, index in zip(names, group["params"], strict=True) if index in own}
    names = [key for group in groups.values() for key in group["params"]]
    # Distributed checkpoints name each parameter as its module does, and `torch.optim` numbers them.
    one_module = len({key.partition(".")[0] for key in names}) == 1
    short = {
        key: (key.partition(".")[2] or key if one_module else key) if by_name else at for at, key in enumerate(names)
    }
    return {
        "state": {short[key]: one for key, one in moments.items()},
        "param_groups": [group | {"params": [short[key] for key in group["params"]]} for group in groups.values()],
    }


def flat(value: Any, key: str = "") -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the tensors under the keys that a distributed checkpoint gives them."""
    if isinstance(value, torch.Tensor):
        yield key, value
    elif isinstance(value, Mapping | list):
        for at, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from flat(item, f"{key}.{at}" if key else str(at))


def outline(state: Mapping[str, Any]) -> str:
    """Return a digest of everything but the tensors' values, which reveals edits that `EXTRA` would override."""
    plain = replace_tensors({key: one for key, one in state.items() if key != EXTRA}, lambda _, one: tuple(one.shape))
    return digest([plain_data.dumps(plain, "the file", sys.maxsize)]).hex()


def contents(reader: RunReader, call: Call, *, by_name: bool = False) -> dict[str, Any]:
    """Return what a file contains. With `by_name`, optimizers refer to their parameters by name."""
    manifest = reader.manifest
    objects = _read(reader, call, list(dict.fromkeys(name for own in manifest.objects for name in own)))
    state = {name: _joined(name, ranks, by_name) for name, ranks in objects.items() if not name.startswith(".")}
    state |= {"step": manifest.step, "epoch": manifest.position.get("epoch")}
    state["random"] = [_plain(copy.deepcopy(one["values"])) for one in objects[RANDOM]]
    keys, more = {id(one): key for key, one in flat(state)}, dict[str, torch.Tensor]()
    described: list[dict[str, Any]] = [{} for _ in manifest.objects]
    for name, ranks in objects.items():
        for own, one in zip(
            (own for own, has in zip(described, manifest.objects, strict=True) if name in has), ranks, strict=True
        ):
            own[name] = {"state": one["state"], "facts": one["facts"], "tensors": {}}
            for path, tensor in tensors_in(one["values"]).items():
                if id(tensor) not in keys:
                    keys[id(tensor)], more[str(len(more))] = f"{EXTRA}.tensors.{len(more)}", tensor
                part = StoredTensor(*one["tensors"][path])
                strides = part.strides if part.size == part.shape else None
                whole = part._replace(blob=keys[id(tensor)], start=(0,) * tensor.ndim, size=part.shape, strides=strides)
                own[name]["tensors"][path] = tuple(whole)
    index = {"format": FORMAT, "step": manifest.step, "position": manifest.position, "weights": manifest.weights}
    data = plain_data.dumps(index | {"ranks": described, "outline": outline(state)}, "the version", sys.maxsize)
    return state | {EXTRA: {"index": torch.frombuffer(bytearray(data), dtype=torch.uint8), "tensors": more}}


def save(reader: RunReader, call: Call, path: Path, *, weights_only: bool) -> Saved:
    """Write a .pt file, or else a directory, atomically."""
    is_file, weights = path.suffix.lower() in SUFFIXES, reader.manifest.weights
    if not is_file and path.exists():
        raise InvalidArgument(f"{str(path)!r} already exists", "name a new directory, or a .pt file")
    if not weights_only:
        state = contents(reader, call, by_name=not is_file)
    elif weights is None:
        raise InvalidArgument("the run has no module", "omit --weights-only")
    else:
        state = _joined(weights, _read(reader, call, [weights])[weights], by_name=False)
    try:
        if is_file:
            write_file(path, lambda file: torch.save(state, file))
        else:
            _save_distributed(state, path)
    except (OSError, RuntimeError) as error:
        raise CheckpointError(f"{str(path)!r} could not be written: {error}", "nothing was changed") from None
    size = sum(one.stat().st_size for one in ([path] if is_file else path.iterdir()))
    return Saved(step=reader.manifest.step, path=str(path), size=size)


def _save_distributed(state: dict[str, Any], path: Path) -> None:
    from torch.distributed.checkpoint.api import CheckpointException
    from torch.distributed.checkpoint.state_dict_saver import save

    def write(directory: Path) -> None:
        try:
            with warnings.catch_warnings(action="ignore"):  # PyTorch warns that there is only one process.
                save(state, checkpoint_id=directory, no_dist=True)
        except CheckpointException as error:
            cause = error.failures[0][0]
            raise cause if isinstance(cause, OSError) else RuntimeError(cause) from None

    (temporary := path.absolute().with_name(f".{path.name}.{secrets.token_hex(6)}.tmp")).mkdir()
    try:
        write(temporary)
        temporary.rename(path)
    except OSError as error:
        if error.errno not in UNSUPPORTED:
            raise
        with tempfile.TemporaryDirectory() as local:  # A mounted bucket cannot rename, so `.metadata` goes last.
            write(Path(local))
            path.mkdir()
            for one in sorted(Path(local).iterdir(), reverse=True):
                shutil.copyfile(one, path / one.name)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)


def _plain(state: dict[str, Any]) -> dict[str, Any]:
    """Replace the NumPy arrays in a random state, because `torch.load` rejects them by default."""
    version, words, gauss = state["python"]
    state["numpy"]["state"]["key"] = state["numpy"]["state"]["key"].tolist()
    return state | {"python": (version, tuple(words.tolist()), gauss)}
