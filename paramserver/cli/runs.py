"""Implements `paramserver model versions|rollback`, and what the other commands do and show for a `Run`."""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import json
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from paramserver.cli import codes, flags
from paramserver.cli.changes import ASK_TIMEOUT_S, JSON, LOOKING, SERVERS, Verb
from paramserver.cli.codes import CommandError
from paramserver.cli.connecting import connected, told
from paramserver.cli.flags import Flag
from paramserver.cli.text import SENTENCE_MAX, escape, listing

if TYPE_CHECKING:
    from paramserver.worker.adapters.pytorch.run.store.versions import Versions
    from paramserver.worker.api.client import Client
    from paramserver.worker.cluster.catalogue import Description

SOME = "--servers 127.0.0.1:7101"
RUN = Flag("MODEL", "the run's name", flags.name_value, metavar="RUN", required=True)
STORAGE = Flag("--storage", "the directory or URL of a Run's files (default: PARAMSERVER_STORAGE)", flags.text_value,
               metavar="LOCATION")  # fmt: skip
TO = Flag("--to", "the step or milestone to return to", flags.text_value, metavar="VERSION", required=True)
TIMEOUT = Flag("--timeout", "seconds to wait for the operation", flags.number(0.1, 86_400), 600.0, "SECONDS")


class ReadingVerb(Verb):
    """A command that needs no servers if it has --storage."""

    @staticmethod
    def adjust(known: tuple[Flag, ...], parsed: argparse.Namespace) -> tuple[Flag, ...]:
        return tuple(one._replace(required=False) if one == SERVERS and parsed.storage else one for one in known)


@contextlib.contextmanager
def connection(values: flags.Values) -> Iterator[Client | None]:
    """Like `connected`, but yield None if a `ReadingVerb` has no servers."""
    with connected(values, min(values["timeout"], ASK_TIMEOUT_S)) if values["servers"] else told() as client:
        yield client


def opened(values: flags.Values, client: Client | None, name: str) -> Versions:
    from paramserver.worker.adapters.pytorch.run.store.versions import Versions

    return Versions(name, servers=client, storage=values["storage"], timeout=values["timeout"])


def require_torch() -> None:
    if importlib.util.find_spec("torch") is None:
        raise CommandError("the files of a run are written and read with PyTorch", "install torch", code=codes.USAGE)


def summary(client: Client, model: Description) -> dict[str, Any]:
    """Return what --json prints for a run."""
    from paramserver.worker.publish.connection import connection_of
    from paramserver.worker.publish.runs.kept import Kept

    work = Kept.on_servers(connection_of(client), model.spec.name)
    kept = client._calls.result(client._calls.start(work, None, "listing the versions"))
    storage = f"{kept.history.location}/{kept.history.directory}" if kept.history else "servers"
    found = {"name": kept.name, "step": kept.versions[-1].step, "active": model.ranks[0].held, "storage": storage}
    return found | {"versions": _as_json(kept.versions)}


def summaries(servers: Sequence[str], names: Sequence[str], timeout_s: float) -> list[dict[str, Any]]:
    """Describe the runs among the published models `names`, as far as the servers respond and permit."""
    import paramserver
    from paramserver.worker import errors
    from paramserver.worker.publish.runs.manifest import is_run

    found = []
    with contextlib.suppress(errors.ParameterServerError), paramserver.connect(servers, timeout=timeout_s) as client:
        for name in names:
            with contextlib.suppress(errors.NotFound, errors.FailedPrecondition):
                if is_run((model := client.describe(name)).published):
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
    with connection(values) as client:
        versions = _as_json(opened(values, client, values["MODEL"]).list())
    print(
        json.dumps({"name": values["MODEL"], "versions": versions}) if values["json"] else "\n".join(_table(versions))
    )
    return codes.OK


def _rollback(values: flags.Values) -> int:
    with connection(values) as client:
        version = opened(values, client, values["MODEL"]).rollback(values["to"])
    line = f"run {escape(values['MODEL'])} will resume at step {version.step}"
    print(json.dumps({"name": values["MODEL"], **asdict(version)}) if values["json"] else line)
    return codes.OK


VERSIONS = ReadingVerb(
    "List the kept versions of a Run, beginning with the one from which it resumes.",
    f"examples:\n  paramserver model versions gpt {SOME}\n  paramserver model versions gpt --storage state/runs\n",
    (RUN, *LOOKING, STORAGE),
    "model versions",
    _versions,
)
ROLLBACK = Verb(
    "Make a stopped Run resume from an earlier version. Later versions are deleted, unless they are milestones.",
    f"example:\n  paramserver model rollback gpt --to 1200 {SOME}\n",
    (RUN, TO, SERVERS, STORAGE, TIMEOUT, JSON),
    "model rollback",
    _rollback,
)
