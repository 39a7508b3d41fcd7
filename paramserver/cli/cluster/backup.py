"""Implements `paramserver backup create|rescue|verify|restore` and `paramserver cluster open`.

This module defines the flags and prints progress and results. `paramserver.admin.backup` does the work, and
`paramserver.admin.backup_folder` defines the files of a backup.
"""

from __future__ import annotations

import contextlib
import json
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn, TextIO

from paramserver.cli import codes, flags
from paramserver.cli.changes import ASK_TIMEOUT_S, JSON, LOOKING, SERVERS, Verb, admin_of, command_error
from paramserver.cli.codes import CommandError
from paramserver.cli.connecting import connected, told
from paramserver.cli.flags import Flag
from paramserver.cli.models.models import progress_bar
from paramserver.cli.text import SENTENCE_MAX, escape, listing

if TYPE_CHECKING:
    from paramserver.admin.backup import Restored
    from paramserver.admin.backup_folder import Manifest

NEW = Flag("DIR", "a new or empty directory, or one with an interrupted backup", flags.path,
           metavar="DIR", required=True)  # fmt: skip
FOLDER = Flag("DIR", "the directory that backup create wrote", flags.path, metavar="DIR", required=True)
TIMEOUT = Flag("--timeout", "seconds to wait for each model", flags.number(0.1, 86_400), 3600.0, "SECONDS")
PARTIAL = Flag("--allow-partial", "exit with 0 even if a run is omitted because its files cannot be opened")
SURVIVORS = Flag("--data-dir", "the data directories of the surviving servers; repeat the flag, or use commas",
                 lambda text: [flags.path(one) for one in text.split(",")], metavar="DIR,...", required=True,
                 repeats=True)  # fmt: skip
MIXED = Flag("--mixed-steps", "save a model even if its surviving parts have no step in common")
LINE_S = 10.0
"""The interval between progress lines about one file, when there is no terminal to show a progress bar."""


class ProgressLines:
    """Implements `paramserver.admin.backup.BackupProgress` by printing to a stream."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def line(self, text: str) -> None:
        print(escape(text, SENTENCE_MAX), file=self._stream, flush=True)

    @contextlib.contextmanager
    def progress(self, what: str) -> Iterator[Callable[[int, int], None]]:
        next_s = time.monotonic() + LINE_S

        def tell(done: int, total: int) -> None:
            nonlocal next_s
            draw(done, total)
            if not sys.stderr.isatty() and time.monotonic() >= next_s:
                next_s = time.monotonic() + LINE_S
                self.line(f"{what}: {done} of {total} bytes")

        with progress_bar(what) as draw:
            yield tell


@contextlib.contextmanager
def _told() -> Iterator[None]:
    """Convert backup and admin errors into a `CommandError` with the matching exit code."""
    from paramserver.admin.backup import ClusterNotEmpty, Leaderless
    from paramserver.admin.backup_folder import BackupError, WrongFolder
    from paramserver.admin.requests import AdminError

    try:
        yield
    except AdminError as error:
        raise command_error(error) from None
    except BackupError as error:
        code = codes.CHECK_FAILED
        if isinstance(error, WrongFolder):
            code = codes.USAGE
        elif isinstance(error, ClusterNotEmpty):
            code = codes.REFUSED
        elif isinstance(error, Leaderless):
            code = codes.UNREACHABLE
        raise CommandError(error.cause, error.hint, code=code) from None


def _create(values: flags.Values) -> int:
    from paramserver.admin import backup, backup_folder

    report = ProgressLines(sys.stderr if values["json"] else sys.stdout)
    with _told(), backup_folder.open_new(Path(values["DIR"])) as to:
        with connected(values, ASK_TIMEOUT_S) as client:
            made = backup.create(client, admin_of(values), to, timeout_s=values["timeout"], report=report)
    _check(values, made, report)
    _end(values, made, f"the backup in {escape(values['DIR'])} is {'partial' if to.omitted else 'complete'}")
    if to.failed:
        raise CommandError(f"the backup can be restored, but lacks {', '.join(to.omitted)}", "see the lines above")
    if to.omitted and not values["allow_partial"]:
        hint = "set PARAMSERVER_STORAGE to their storage, or back that up separately and pass --allow-partial"
        raise CommandError(f"the backup can be restored, but lacks these runs: {', '.join(to.omitted)}", hint)
    return codes.OK


def _rescue(values: flags.Values) -> int:
    from paramserver.admin import backup_folder
    from paramserver.admin.rescue import Rescue
    from paramserver.cli.offline.folder import DataFolder
    from paramserver.errors import CheckpointError

    report, target = ProgressLines(sys.stderr if values["json"] else sys.stdout), Path(values["DIR"])
    paths = list(dict.fromkeys(map(str, values["data_dir"])))
    for path in paths:
        if DataFolder(path).in_use:
            raise CommandError(f"a server is using '{escape(path)}'", "stop it first", code=codes.REFUSED)
        if target.resolve().is_relative_to(Path(path).resolve()):
            raise CommandError(f"the backup would be inside '{escape(path)}'", "choose another DIR", code=codes.USAGE)
    with _told(), backup_folder.open_new(target) as to:
        try:
            made = Rescue(paths, to, report.line, mixed=values["mixed_steps"]).write()
        except CheckpointError as error:
            raise CommandError(error.cause, "fix the cause, and run the command again") from None
    _check(values, made, report)
    report.line("Steps, models and token changes that reached only other servers are missing.")
    report.line("Entries beyond a known commit index are included, although they may not have been acknowledged.")
    _end(values, made, f"the backup in {escape(values['DIR'])} is {'partial' if to.omitted else 'finished'}")
    if to.omitted:
        raise CommandError(f"the backup can be restored, but lacks {', '.join(to.omitted)}", "keep the directories")
    return codes.OK


def _verify(values: flags.Values) -> int:
    made = _manifest(values)
    _check(values, made, ProgressLines(sys.stderr if values["json"] else sys.stdout))
    if not values["json"]:
        rows = [
            (escape(one.name), "model", str(one.step), str(one.stored.size), one.stored.file) for one in made.models
        ]
        rows += [
            (escape(one.name), "published", str(one.version), str(one.stored.size), one.stored.file)
            for one in made.published
        ]
        print("\n".join(listing(("name", "kind", "version", "bytes", "file"), rows)))
        _warn_of_defects(made, ProgressLines(sys.stdout))
    _end(values, made, f"intact backup of cluster {made.cluster[:12]}, started {made.begun}, finished {made.finished}")
    return codes.OK


def _manifest(values: flags.Values) -> Manifest:
    from paramserver.admin import backup_folder

    with _told():
        return backup_folder.read(Path(values["DIR"]))


def _check(values: flags.Values, made: Manifest, report: ProgressLines) -> None:
    """Raise `CommandError` unless every file can be restored, and print warnings about their contents."""
    from paramserver.admin import backup_checks

    with _told(), ProgressLines(sys.stderr).progress("checking") as progress:
        warnings = backup_checks.check(Path(values["DIR"]), made, progress)
    for warning in warnings:
        report.line(f"WARNING: {warning}")


def _warn_of_defects(made: Manifest, report: ProgressLines) -> None:
    """Report the models that the backup lacks, and those that mix several steps."""
    for model in made.models:
        if model.mixed:
            report.line(f"{model.name}: MIXED STEPS, a state that training never had: {model.mixed}")
    if made.omitted:
        report.line(f"NOT INCLUDED in this backup: {', '.join(made.omitted)}")


def _restore(values: flags.Values) -> int:
    from paramserver.admin import backup

    report = ProgressLines(sys.stderr if values["json"] else sys.stdout)
    made = _manifest(values)
    with _told():
        admin = admin_of(values)
        was_closed = admin.is_closed()
        with connected(values, ASK_TIMEOUT_S) as client:
            done = backup.restore(client, admin, Path(values["DIR"]), made, timeout_s=values["timeout"], report=report)
    if done.behind:
        nodes = ", ".join(map(str, done.behind))
        print(f"! nodes {nodes} do not have the tokens yet; they get them when they reconnect", file=sys.stderr)
    _warn_of_defects(made, report)
    if done.failed:
        _end_with_failures(values, made, done, was_closed=was_closed)
    stays_closed = was_closed and bool(made.omitted)
    _end(values, made, "restored, and opened the cluster" if was_closed and not stays_closed else "restored")
    if stays_closed:
        raise CommandError(
            f"the cluster stays closed, because the backup lacks {', '.join(made.omitted)}",
            "load what you have elsewhere with paramserver model load, then run paramserver cluster open",
        )
    return codes.OK


def _end_with_failures(values: flags.Values, made: Manifest, done: Restored, *, was_closed: bool) -> NoReturn:
    """Summarize what was restored, and exit with the code of the first failure."""
    rest = replace(
        made,
        models=tuple(one for one in made.models if one.name not in done.failed),
        published=tuple(one for one in made.published if one.name not in done.failed),
    )
    _end(values, rest, "partly restored", not_restored=list(done.failed))
    try:
        with _told(), told():
            raise next(iter(done.failed.values()))
    except CommandError as first:
        cause = f"could not restore {escape(', '.join(done.failed), SENTENCE_MAX)}"
        hint = "fix the causes above and run the command again, or load these from elsewhere"
        if was_closed:
            cause, hint = f"{cause}, so the cluster stays closed", f"{hint} and run paramserver cluster open"
        raise CommandError(cause, hint, code=first.code) from None


def _open(values: flags.Values) -> int:
    with _told():
        admin = admin_of(values)
        if was_closed := admin.is_closed():
            admin.open_cluster()
    text = "opened the cluster" if was_closed else "the cluster is already open"
    print(json.dumps({"opened": was_closed}) if values["json"] else text)
    return codes.OK


def _end(values: flags.Values, made: Manifest, text: str, **more: object) -> None:
    if values["json"]:
        shown = asdict(made) | {"tokens": len(made.tokens), "bytes": made.size}
        print(json.dumps(shown | more))
        return
    names = len({one.name for one in made.published})
    print(
        f"{text}. Models: {len(made.models)}, published names: {names}, tokens: {len(made.tokens)}, bytes: {made.size}"
    )


CREATE = Verb(
    "Back up a running cluster: models, optimizer state, learning rates, published weights, rounds and access tokens. "
    "Run the same command again to resume after an interruption.",
    "example:\n  paramserver backup create /backups/monday --servers ps-1:7101\n",
    (NEW, SERVERS, TIMEOUT, PARTIAL, JSON),
    "backup create",
    _create,
)
RESCUE = Verb(
    "Make a backup from the data directories of stopped servers, without changing them. Use it if the cluster has lost "
    "a majority of its disks. It prints each model's step, and exits with 1 if it had to omit something.",
    "example:\n  paramserver backup rescue /backups/rescued --data-dir data/1\n",
    (NEW._replace(help="a new or empty directory"), SURVIVORS, MIXED, JSON),
    "backup rescue",
    _rescue,
)
VERIFY = Verb(
    "Check that a backup is intact and can be restored, and list its contents. No cluster is needed.",
    "example:\n  paramserver backup verify /backups/monday\n",
    (FOLDER, JSON),
    "backup verify",
    _verify,
)
RESTORE = Verb(
    "Restore a backup into a new cluster of any size, and open that cluster if it is closed and no model is "
    "missing. A model that cannot be restored does not stop the others. Run the same command again to resume "
    "after an interruption.",
    "example:\n  paramserver backup restore /backups/monday --servers new-1:7101\n",
    (FOLDER, SERVERS, TIMEOUT, JSON),
    "backup restore",
    _restore,
)
OPEN = Verb(
    "Let workers use a cluster that was started with --start-closed. They train from step 0 every model that was not "
    "restored or loaded. A cluster cannot be closed again.",
    "example:\n  paramserver cluster open --servers ps-1:7101\n",
    LOOKING,
    "cluster open",
    _open,
)
