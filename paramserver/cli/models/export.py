"""Implements `paramserver model export`, which writes compressed weights for inference.

This module checks the flags and prints the report. `paramserver.worker.publish.export` compresses and writes the
weights.
"""

from __future__ import annotations

import json
import math
from dataclasses import asdict, replace
from typing import TYPE_CHECKING

from paramserver.cli import codes, flags
from paramserver.cli.changes import JSON
from paramserver.cli.codes import CommandError, UsageProblems
from paramserver.cli.connecting import UNCONFIRMED_NOTICE, told
from paramserver.cli.flags import Flag
from paramserver.cli.models import runs
from paramserver.cli.models.models import SOME, TIMEOUT, say
from paramserver.cli.text import escape, listing

if TYPE_CHECKING:
    from paramserver.worker.api.client.client import Client
    from paramserver.worker.publish.compression import Compression
    from paramserver.worker.publish.weights import Weights


def _fraction(text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = -1.0
    if not 0 <= value < 1:
        raise ValueError("expected a fraction of at least 0 and below 1, such as 0.5")
    return value


FLAGS = (
    Flag("NAME", f"the name of a model, a Run or published weights; {runs.AT}", flags.name_value, metavar="NAME",
         required=True),
    Flag("FILE", "a .safetensors file, which is written atomically", flags.path, metavar="FILE", required=True),
    runs.OPTIONAL_SERVERS,
    Flag("--dtype", "round floats to bf16 or fp16, or quantize matrices to int8 (default: keep their types)",
         flags.choice("bf16", "fp16", "int8"), metavar="DTYPE"),
    Flag("--prune", "the fraction of all matrix elements to set to zero, smallest magnitudes first", _fraction, 0.0,
         "FRACTION"),
    Flag("--keep", "leave the tensors that match these patterns unchanged, such as '*embed*,head.*'", flags.text_value,
         metavar="PATTERN,...", repeats=True),
    Flag("--version", "the step or published version; waits if it is in the future (default: the newest)",
         flags.integer(0, 2**62 - 1), metavar="VERSION"),
    Flag("--allow-stale", "if a data group has no majority, export the weights of any replica; the metadata group "
         "still needs its majority, and the model must have no tables"),
    runs.STORAGE,
    TIMEOUT,
    JSON,
)  # fmt: skip


def _pull(values: flags.Values, client: Client, how: Compression) -> tuple[Weights, Compression]:
    """Read a trained model or published weights, and add the buffers and tied tensors to `how`."""
    from paramserver.model.fragments import names_of
    from paramserver.model.spec import Mode
    from paramserver.worker.publish.subscriber import Subscriber

    name = values["NAME"]
    # Look up the name first. This call fails if the name is unknown, whereas the `Subscriber` below would wait for
    # it to appear.
    fragments = client.fragments(name)
    model = fragments[0]
    if not (model.published if model.spec.mode is Mode.PUBLISHED else model.open):
        raise CommandError(f"{escape(name)} has no weights yet", "nothing was written", code=codes.REFUSED)
    if (model.spec.mode.asynchronous or model.spec.tables) and values["version"] is not None:
        why = "trains asynchronously" if model.spec.mode.asynchronous else "has embedding tables"
        cause = f"--version does not apply to {escape(name)}, which {why}"
        raise UsageProblems([cause], "omit --version to export the newest weights")
    specs = [spec for part in fragments for spec in part.spec.tensors]
    buffers = {one for spec in specs if spec.buffer for one in names_of(spec)}
    tied = None if model.spec.mode is Mode.PUBLISHED else [names_of(spec) for spec in specs]
    # Tables, fragments and published weights need a majority in any case, and an exact version is never stale.
    is_plain = len(fragments) == 1 and not model.spec.tables and model.spec.mode is not Mode.PUBLISHED
    may_be_stale, subscriber = is_plain and values["version"] is None, Subscriber(client, name, copy_tables=True)
    if may_be_stale and values["allow_stale"]:
        weights, confirmed = subscriber._pull_from_any_replica(values["timeout"])
        if not confirmed:
            say(UNCONFIRMED_NOTICE)
    else:
        with told(offers_stale=may_be_stale):
            weights = subscriber.pull(version=values["version"], timeout=values["timeout"])
    return weights, replace(how, buffers=buffers, tied=tied)


def _export(values: flags.Values) -> int:
    from paramserver.worker.publish.compression import Compression
    from paramserver.worker.publish.export import check_target, export

    name = values["NAME"]
    keep = [one.strip() for one in values["keep"].split(",")] if values["keep"] else []
    how = Compression(values["dtype"], values["prune"], keep, set(), None)
    with told():
        path = check_target(values["FILE"])
    with runs.connection(values) as client:
        if client is not None and not runs.is_run(values, client, name):
            weights, how = _pull(values, client, how)
        else:
            name, version = runs.selected(name, values["version"])
            weights = runs.weights(values, client, name, version)
        tensors = export(weights, path, how)
    original, size = len(weights.safetensors), path.stat().st_size
    original += sum(one.original_bytes for one in tensors if one.name not in weights._contents.tensors)
    if emptied := [one.name for one in tensors if one.pruned and one.pruned == math.prod(one.shape)]:
        say(f"warning: pruning set all of {escape(', '.join(emptied))} to zero; exclude tensors with --keep")
    if values["json"]:
        about = {"name": name, "version": weights.version, "path": str(path), "original_bytes": original, "size": size}
        print(json.dumps(about | {"tensors": list(map(asdict, tensors))}))
        return codes.OK
    rows = [
        (escape(one.name), str(one.shape), one.dtype, str(one.pruned), str(one.original_bytes), str(one.stored_bytes),
         f"{one.largest_error:.3g}")
        for one in tensors
    ]  # fmt: skip
    print("\n".join(listing(("tensor", "shape", "type", "pruned", "bytes before", "after", "largest error"), rows)))
    for one in tensors:
        if one.tied_to and one.name < min(one.tied_to):
            print(f"{escape(one.name)} is tied to {escape(', '.join(one.tied_to))}, so they were compressed alike")
    print(
        f"exported version {weights.version} of {escape(name)} to {escape(str(path))}: {size} bytes, "
        f"{size / original:.3f} of the uncompressed {original}"
    )
    return codes.OK


EXPORT = runs.StorageVerb(
    "Write the weights of one step or published version as safetensors, optionally rounded, quantized or pruned.",
    f"examples:\n  paramserver model export digits digits.safetensors --dtype int8 {SOME}\n"
    f"  paramserver model export policy small.safetensors --dtype bf16 --prune 0.5 {SOME}\n"
    "  paramserver model export gpt@best model.safetensors --storage s3://bucket/runs\n",
    FLAGS,
    "model export",
    _export,
)
