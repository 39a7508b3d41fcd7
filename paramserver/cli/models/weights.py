"""Implements `paramserver weights list|publish|follow|mirror|rollback`, the commands for published weights.

This module defines the flags and prints the versions. `paramserver.worker.publish` uploads, downloads and writes them.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from paramserver.cli import codes, flags, output
from paramserver.cli.changes import ASK_TIMEOUT_S, JSON, LOOKING, SERVERS, Verb
from paramserver.cli.codes import CommandError, UsageProblems
from paramserver.cli.connecting import connected, told
from paramserver.cli.flags import Flag
from paramserver.cli.models.models import say, say_if_missing
from paramserver.cli.text import SENTENCE_MAX, escape, listing
from paramserver.common.shell import suggested_command

if TYPE_CHECKING:
    from paramserver.worker.api.client.client import Client
    from paramserver.worker.cluster.catalogue import Description, PublishedVersion
    from paramserver.worker.publish.subscriber import Weights

SOME = "--servers 127.0.0.1:7101"
VERSIONS = flags.integer(0, 2**62 - 1)
NAME = Flag(
    "NAME", "the name of published weights or of a trained model", flags.name_value, metavar="NAME", required=True
)
FILE = Flag("FILE", "a Hugging Face directory, the index of a sharded checkpoint, or a .safetensors, .npz, .pt, .pth, "
            ".bin or .ckpt file", flags.path, metavar="FILE", required=True)  # fmt: skip
KEY = Flag("--key", "the entry of a PyTorch file that holds the state dict, such as ema (default: detected)",
           flags.text_value, metavar="KEY")  # fmt: skip
AS = Flag("--name", "the name to publish under (default: the directory or file name)", flags.name_value, metavar="NAME")
VERSION = Flag("--version", "the version number (default: the newest version plus 1)", VERSIONS, metavar="VERSION")
DTYPE = Flag("--dtype", "round floats to fp32, bf16 or fp16 (default: keep their types)",
             flags.choice("fp32", "bf16", "fp16"), metavar="DTYPE")  # fmt: skip
FOLDER = Flag("DIR", "the directory for one subdirectory per version and the link `latest`", flags.path, metavar="DIR",
              required=True)  # fmt: skip
KEEP = Flag("--keep", "how many versions to keep in DIR", flags.integer(1, 1000), 2, "VERSIONS")
BESIDE = Flag("--beside", "copy the files of this directory, such as config.json and the tokenizer, into each "
              "version; weights files are skipped", flags.path, metavar="DIRECTORY")  # fmt: skip
COUNT = Flag(
    "--count", "exit after this many versions (default: no limit)", flags.integer(1, 2**31), metavar="VERSIONS"
)
TO = Flag(
    "--to", "the version to return to; the servers must still keep it", VERSIONS, metavar="VERSION", required=True
)
TIMEOUT = Flag("--timeout", "how long to wait for the upload", flags.number(0.1, 86_400), 600.0, "SECONDS")
ANSWERS = Flag("--timeout", "how long to wait for the servers", flags.number(0.1, 600), 10.0, "SECONDS")


def _list(values: flags.Values) -> int:
    from paramserver.model.spec import Mode
    from paramserver.model.versions import part_name, rests_on
    from paramserver.worker.publish.parts import size_of

    with connected(values) as client:
        # For each name under which weights are published, the servers keep a placeholder model with a single parameter.
        # The placeholder's description lists the versions. The weights themselves are stored in separate models, whose
        # names contain "@".
        small = [client.describe(one.name) for one in client.models() if one.parameters == 1]
    published = {model.spec.name: model for model in small if model.spec.mode is Mode.PUBLISHED}
    found = [model for name, model in published.items() if "@" not in name]

    def size(model: Description, one: PublishedVersion) -> int:
        names = itertools.takewhile(
            published.__contains__, (part_name(model.spec.name, at) for at in itertools.count())
        )
        return size_of(one, [published[name].published for name in names])

    if values["json"]:
        shown = [
            {"name": model.spec.name, "publishing": model.ranks[0].held, "versions": [
                {"version": one.version, "epoch": one.epoch, "size": size(model, one), "digest": one.digest.hex()}
                for at, one in enumerate(model.published) if rests_on(model.published, at) is not None
            ]}
            for model in found
        ]  # fmt: skip
        print(json.dumps({"published": shown}))
        return codes.OK
    rows = [
        (escape(model.spec.name), str(one.version), str(one.epoch), str(size(model, one)), one.digest.hex())
        for model in found
        for at, one in reversed(list(enumerate(model.published)))
        if rests_on(model.published, at) is not None
    ]
    print("\n".join(listing(("name", "version", "epoch", "bytes", "digest"), rows)))
    return codes.OK


def _publish(values: flags.Values) -> int:
    from paramserver.worker.publish.checkpoints import default_name, read, rounded_integers
    from paramserver.worker.publish.publisher import Publisher, check_weights

    path = Path(values["FILE"])
    with told():
        weights = read(path, values["key"], lambda line: say(escape(line, SENTENCE_MAX)))
        check_weights(weights, values["dtype"])
    if rounded := rounded_integers(weights, values["dtype"]):
        names = escape(", ".join(rounded), SENTENCE_MAX)
        say(f"warning: --dtype {values['dtype']} rounds the integer values in {names}, which may be indices; "
            "omit --dtype, or publish the output of `paramserver model export --dtype` without it")  # fmt: skip
    try:
        name = values["name"] or flags.name_value(default_name(path))
    except ValueError as error:
        raise UsageProblems([f"cannot derive a name from {path}: {error}"], "choose a name with --name") from None
    with connected(values, min(values["timeout"], ASK_TIMEOUT_S)) as client:
        with Publisher(client, name, dtype=values["dtype"], timeout=values["timeout"]) as publisher:
            version = values["version"]
            if version is None:
                published = client.describe(name).published
                version = published[-1].version + 1 if published else 0
            made = publisher.publish(weights, version=version, timeout=values["timeout"])
    _say(values, name, made)
    return codes.OK


def _rollback(values: flags.Values) -> int:
    from paramserver.worker.publish.publisher import Publisher
    from paramserver.worker.publish.runs.manifest import is_run

    name = values["NAME"]
    with connected(values) as client:
        # Check that the name exists. If it did not, the `Publisher` below would create it instead of failing.
        if is_run(client.describe(name).published):
            command = suggested_command("model rollback", f"{name}@{values['to']}")
            hint = f"use `{escape(command, None)}`"
            raise CommandError(f"{escape(name)} is a run, not published weights", hint, code=codes.REFUSED)
        with Publisher(client, name) as publisher:
            made = publisher.rollback(values["to"])
    _say(values, name, made)
    return codes.OK


def _follow(values: flags.Values) -> int:
    with connected(values) as client:
        for weights in _versions(client, values):
            _say(values, values["NAME"], weights)
            if output.unread():
                break
    return codes.OK


def _mirror(values: flags.Values) -> int:
    from paramserver.worker.publish.files import ExportDirectory

    with told():
        mirror = ExportDirectory(
            Path(values["DIR"]), values["keep"], Path(values["beside"]) if values["beside"] else None
        )
    with connected(values) as client:
        for weights in _versions(client, values):
            if weights.tables:
                raise CommandError(
                    f"{escape(values['NAME'])} has embedding tables, which a mirror cannot contain",
                    "export it with `paramserver model export`, or run `paramserver serve`",
                    code=codes.REFUSED,
                )
            say(f"wrote {escape(mirror.put(weights), SENTENCE_MAX)}")
            _say(values, values["NAME"], weights)
    return codes.OK


def _versions(client: Client, values: flags.Values) -> Iterator[Weights]:
    from paramserver.logs import log_to_stderr
    from paramserver.worker.publish.subscriber import Subscriber

    log_to_stderr()
    say_if_missing(client, values["NAME"])
    for number, weights in enumerate(Subscriber(client, values["NAME"]).follow(), start=1):
        yield weights
        if number == values["count"]:
            return


def _say(values: flags.Values, name: str, one: Any) -> None:
    """Print one version. `one` is any object with the attributes `version`, `epoch` and `digest`."""
    if values["json"]:
        print(json.dumps({"name": name, "version": one.version, "epoch": one.epoch, "digest": one.digest}), flush=True)
    else:
        print(f"version {one.version} of {escape(name)}, epoch {one.epoch}, digest {one.digest}", flush=True)


LIST = Verb(
    "List published weights and the versions that the servers keep.",
    f"example:\n  paramserver weights list {SOME}\n",
    LOOKING,
    "weights list",
    _list,
)
PUBLISH = Verb(
    "Publish a checkpoint atomically as the newest version of a name.",
    f"examples:\n  paramserver weights publish policy.safetensors {SOME}\n"
    f"  paramserver weights publish checkpoint-500/ --name policy {SOME}\n",
    (FILE, SERVERS, AS, VERSION, DTYPE, KEY, TIMEOUT, JSON),
    "weights publish",
    _publish,
)
FOLLOW = Verb(
    "Print each new version as it is published.",
    f"example:\n  paramserver weights follow policy {SOME}\n",
    (NAME, SERVERS, COUNT, ANSWERS, JSON),
    "weights follow",
    _follow,
)
MIRROR = Verb(
    "Keep the newest version in a directory. DIR/latest/model.safetensors is always a complete version.",
    f"example:\n  paramserver weights mirror policy /srv/policy {SOME}\n",
    (NAME, FOLDER, SERVERS, KEEP, BESIDE, COUNT, ANSWERS, JSON),
    "weights mirror",
    _mirror,
)
ROLLBACK = Verb(
    "Make an earlier version the newest one and delete later versions. Readers see a higher epoch.",
    f"example:\n  paramserver weights rollback policy --to 120 {SOME}\n",
    (NAME, SERVERS, TO, ANSWERS, JSON),
    "weights rollback",
    _rollback,
)
