"""Implements `paramserver model versions|rollback`, and what the other commands do and show for a `Run`."""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import json
import os
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from paramserver.cli import codes, flags
from paramserver.cli.changes import ASK_TIMEOUT_S, JSON, LOOKING, SERVERS, Verb
from paramserver.cli.codes import CommandError
from paramserver.cli.connecting import connected_as_operator, told
from paramserver.cli.flags import Flag
from paramserver.cli.text import SENTENCE_MAX, escape, listing, table

if TYPE_CHECKING:
    from paramserver.worker.adapters.pytorch.run.store.versions import Versions
    from paramserver.worker.api.client.client import Client
    from paramserver.worker.cluster.catalogue import Description
    from paramserver.worker.publish.runs.history import History, Version
    from paramserver.worker.publish.weights import Weights

SOME = "--servers 127.0.0.1:7101"
AT = "add @STEP or @MILESTONE to name one version of a Run"
RUN = Flag("MODEL", f"the run's name; {AT}", flags.name_value, metavar="RUN", required=True)
STORAGE = Flag("--storage", "the directory or URL of a Run's files (default: PARAMSERVER_STORAGE)", flags.text_value,
               metavar="LOCATION")  # fmt: skip
TO = Flag("--to", "the step or milestone to return to, in place of RUN@VERSION", flags.text_value, metavar="VERSION")
TIMEOUT = Flag("--timeout", "seconds to wait for the operation", flags.number(0.1, 86_400), 600.0, "SECONDS")
OPTIONAL_SERVERS = SERVERS._replace(
    help="server addresses; required without a storage (default: PARAMSERVER_SERVERS)", required=False
)
LOOKING_ANYWHERE = (*(OPTIONAL_SERVERS if one == SERVERS else one for one in LOOKING), STORAGE)


class StorageVerb(Verb):
    """A command that needs no servers if it has a storage."""

    @staticmethod
    def adjust(known: tuple[Flag, ...], parsed: argparse.Namespace) -> tuple[Flag, ...]:
        alone = parsed.storage or os.environ.get("PARAMSERVER_STORAGE", "") not in ("", "servers")
        if alone and not (parsed.servers or os.environ.get(SERVERS.environment)):  # No certificate will be used.
            return tuple(one._replace(environment="") if one in flags.TLS else one for one in known)
        return tuple(SERVERS if one == OPTIONAL_SERVERS and not alone else one for one in known)


@contextlib.contextmanager
def connection(values: flags.Values) -> Iterator[Client | None]:
    """Like `connected_as_operator`, but yield None if a `StorageVerb` has no servers."""
    timeout_s = min(values["timeout"], ASK_TIMEOUT_S)
    with connected_as_operator(values, timeout_s) if values["servers"] else told() as client:
        yield client


def opened(values: flags.Values, client: Client | None, name: str) -> Versions:
    from paramserver.worker.adapters.pytorch.run.store.versions import Versions

    return Versions(name, servers=client, storage=values["storage"], timeout=values["timeout"])


def selected(text: str, *others: int | str | None) -> tuple[str, str | None]:
    """Split `RUN@VERSION`. `others` are the values of the flags that can also name the version."""
    name, at, version = text.partition("@")
    given = {str(one) for one in (version if at else None, *others) if one is not None}
    if len(given) > 1 or "" in given:
        raise CommandError(f"{escape(text)} must name one version", "use only RUN@VERSION", code=codes.USAGE)
    return name, given.pop() if given else None


def is_run(values: flags.Values, client: Client | None, text: str) -> bool:
    """Return whether `text` names a run or its version, on the servers or in the storage."""
    from paramserver.errors import NotFound
    from paramserver.model.spec import Mode
    from paramserver.worker.publish.runs import manifest
    from paramserver.worker.publish.runs.lists import locate

    if client is None:
        return True
    with contextlib.suppress(NotFound):
        model = client.fragments(text.partition("@")[0] or text)[0]
        if model.published or model.spec.mode is not Mode.PUBLISHED:
            return manifest.is_run(model.published)
    return locate(text.partition("@")[0], _storage(values), None, local=False) is not None


def _storage(values: flags.Values) -> str | None:
    from paramserver.worker.publish.runs.storage import normalized

    return None if values["storage"] is None else normalized(values["storage"])


def weights(values: flags.Values, client: Client | None, name: str, version: str | None) -> Weights:
    """Read the first module of a version, with its stored frozen parameters. Wait for a step that is still to come."""
    from paramserver.worker.publish.runs import opening
    from paramserver.worker.publish.runs.reader import read_weights
    from paramserver.worker.publish.runs.store import BlockingCalls
    from paramserver.worker.publish.subscriber import Subscriber
    from paramserver.worker.publish.weights import Weights

    calls = BlockingCalls(client, values["timeout"])
    kept = opening.find_run(calls, name, _storage(values))
    if client and kept.published and (values["version"] or 0) > max(one.step for one in kept.versions):
        Subscriber(client, name).pull(version=values["version"], timeout=values["timeout"])
    with opening.open_version(calls, name, version, _storage(values)) as reader:
        tensors = calls.call(read_weights(reader, frozen=True))
    return Weights(tensors, reader.manifest.step, kept.published[-1].epoch if kept.published else 1, "")


def require_torch() -> None:
    if importlib.util.find_spec("torch") is None:
        raise CommandError("the files of a run are written and read with PyTorch", "install torch", code=codes.USAGE)


def summary(client: Client, model: Description) -> dict[str, Any]:
    """Return what --json prints for a run."""
    from paramserver.worker.publish.connection import connection_of
    from paramserver.worker.publish.runs.kept import Kept

    work = Kept.on_servers(connection_of(client), model.spec.name)
    kept = client._calls.result(client._calls.start(work, None, "listing the versions"))
    return _summary(kept.name, kept.versions, kept.history, model.ranks[0].held)


def _summary(name: str, versions: Sequence[Version], history: History | None, active: bool | None) -> dict[str, Any]:
    storage = f"{history.location}/{history.directory}" if history else "servers"
    return {
        "name": name,
        "step": versions[-1].step,
        "active": active,
        "storage": storage,
        "versions": _as_json(versions),
    }


def in_storage(values: flags.Values) -> list[dict[str, Any]]:
    """Describe the runs in the storage. Whether they have a job is unknown."""
    from paramserver.worker.publish.runs.lists import all_in, default_storage, name_of

    found = all_in(_storage(values) or default_storage() or "")
    return [_summary(name_of(one), one.versions, one, None) for one in found]


def overview(stored: Sequence[dict[str, Any]], width: int | None) -> list[str]:
    rows = [
        (escape(one["name"]), str(one["step"]), age(one["versions"][-1]), str(len(one["versions"])),
         {True: "running", False: "-", None: "unknown"}[one["active"]], escape(one["storage"], SENTENCE_MAX))
        for one in stored
    ]  # fmt: skip
    return ["", *table(("run", "step", "age", "versions", "job", "storage"), rows, width)] if rows else []


def summaries(servers: Sequence[str], names: Sequence[str], timeout_s: float) -> list[dict[str, Any]]:
    """Describe the runs among the published models `names`, as far as the servers respond and permit."""
    import paramserver
    from paramserver import errors
    from paramserver.net.access import Access
    from paramserver.worker.api.client.client import set_access
    from paramserver.worker.publish.runs import manifest

    found = []
    with contextlib.suppress(errors.ParameterServerError), paramserver.connect(servers, timeout=timeout_s) as client:
        set_access(client, Access.OPERATOR)
        for name in names:
            with contextlib.suppress(errors.NotFound, errors.FailedPrecondition):
                if manifest.is_run((model := client.describe(name)).published):
                    found.append(summary(client, model))
    return found


def _as_json(versions: Sequence[Any]) -> list[dict[str, Any]]:
    return [asdict(one) | {"age_s": one.time and max(0.0, round(time.time() - one.time, 1))} for one in versions]


def age(version: dict[str, Any]) -> str:
    if (seconds := version["age_s"]) is None:
        return "unknown"
    unit, size = next(one for one in (("d", 86_400), ("h", 3600), ("min", 60), ("s", 0)) if seconds >= 2 * one[1])
    return f"{seconds / (size or 1):.0f} {unit}"


def _table(versions: Sequence[dict[str, Any]]) -> list[str]:
    rows = [
        (str(one["step"]), age(one), str(one["size"]), escape(", ".join(one["names"]), SENTENCE_MAX) or "-",
         "-" if one["metric"] is None else f"{one['metric']:g}")
        for one in reversed(versions)
    ]  # fmt: skip
    return listing(("step", "age", "bytes", "milestones", "metric"), rows)


def described(run: dict[str, Any]) -> str:
    job = "a job holds its lease" if run["active"] else "no job is running"
    head = f"run {escape(run['name'])}: step {run['step']} is stored, {run['versions'][-1]['size']} bytes; {job}"
    return "\n".join([head, f"storage: {escape(run['storage'], SENTENCE_MAX)}", "", *_table(run["versions"])])


def _versions(values: flags.Values) -> int:
    from paramserver.worker.publish.runs.history import find, undone

    name, which = selected(values["MODEL"])
    with connection(values) as client:
        kept = opened(values, client, name).list()
        versions = _as_json(kept if which is None else [find(name, kept, which)])
    print(json.dumps({"name": name, "versions": versions}) if values["json"] else "\n".join(_table(versions)))
    if which is None and not values["json"] and (later := ", ".join(str(one.step) for one in undone(kept))):
        print(f"the run was rolled back to step {kept[-1].step}; its next version deletes these steps: {later}")
    return codes.OK


def _rollback(values: flags.Values) -> int:
    name, which = selected(values["MODEL"], values["to"])
    if which is None:
        raise CommandError("the version to return to is missing", "pass RUN@VERSION or --to", code=codes.USAGE)
    with connection(values) as client:
        version = opened(values, client, name).rollback(which)
    line = f"run {escape(name)} will resume at step {version.step}"
    print(json.dumps({"name": name, **asdict(version)}) if values["json"] else line)
    return codes.OK


VERSIONS = StorageVerb(
    "List the kept versions of a Run, beginning with the one from which it resumes.",
    f"examples:\n  paramserver model versions gpt {SOME}\n  paramserver model versions gpt --storage state/runs\n",
    (RUN, *LOOKING_ANYWHERE),
    "model versions",
    _versions,
)
ROLLBACK = StorageVerb(
    "Make a stopped Run resume from another version. In files, you can undo this until the job stores a new version.",
    f"examples:\n  paramserver model rollback gpt@1200 {SOME}\n  paramserver model rollback gpt@best --storage runs\n",
    (RUN, TO, OPTIONAL_SERVERS, STORAGE, TIMEOUT, JSON),
    "model rollback",
    _rollback,
)
