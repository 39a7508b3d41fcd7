"""Implements `paramserver model list|show|rounds|save|load|grow|divide|delete`.

This module defines the flags and formats the output. The client library does the work.
"""

from __future__ import annotations

import contextlib
import importlib.util
import json
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from paramserver.cli import codes, flags
from paramserver.cli.changes import ASK_TIMEOUT_S, JSON, LOOKING, SERVERS, Verb
from paramserver.cli.codes import CommandError
from paramserver.cli.connecting import connected, connected_as_operator, told
from paramserver.cli.flags import Flag
from paramserver.cli.models import runs, streams, table_usage, training
from paramserver.cli.text import SENTENCE_MAX, escape, listing, terminal_width
from paramserver.common.listing import listed
from paramserver.worker.types.spec import USUAL_GRACE_MS

if TYPE_CHECKING:
    from paramserver.admin.status import Answer
    from paramserver.wire.table_usage import TableUsage
    from paramserver.worker.api.client.client import Client
    from paramserver.worker.cluster.catalogue import Description, ModelSummary, PublishedVersion, Round

SOME = "--servers 127.0.0.1:7101"
MODEL = Flag("MODEL", "the model's name", flags.name_value, metavar="MODEL", required=True)
VERSIONED = MODEL._replace(help=f"the model's name; {runs.AT}")
PATH = Flag(
    "PATH",
    "a .safetensors or .npz file, or for a Run a .pt file or a new directory; it is written atomically",
    flags.path,
    metavar="PATH",
    required=True,
)
STEP = Flag("--step", "the current or a future step to save, or a kept step of a Run (default: the newest)",
            flags.integer(0, 2**62 - 1), metavar="STEP")  # fmt: skip
MILESTONE = Flag("--milestone", "the named version of a Run to save, such as best", flags.text_value, metavar="NAME")
TIMEOUT = Flag("--timeout", "seconds to wait for the operation", flags.number(0.1, 86_400), 600.0, "SECONDS")
FILE = Flag("PATH", "a .safetensors or .npz checkpoint, or a saved Run", flags.path, metavar="PATH", required=True)
NAME = Flag(
    "--name",
    "the name to load it under (default: the saved name; required for a Run)",
    flags.name_value,
    metavar="NAME",
)
WEIGHTS_ONLY = Flag("--weights-only", "write only weights and buffers, for a module's load_state_dict()")
MAX_ROWS = Flag(
    "--max-rows",
    "new, higher row limits for embedding tables, separated by commas",
    table_usage.row_limits,
    metavar="TABLE=ROWS",
    repeats=True,
)
YES = Flag("--yes", "do not ask for confirmation")
FORCE = Flag("--force", "delete the model even if workers hold ranks, or a Run whose files cannot be found")
REPLACE = Flag("--replace", "replace the existing model, and so delete its training; needs the admin role")
FORCE_LOAD = Flag("--force", "with --replace, replace the model even if workers hold ranks")
PUSHES_TIMEOUT_S = 5.0
TENSORS_SHOWN = 40
"""The maximum number of tensors that `model show` prints. --json lists all of them."""


def say_if_missing(client: Client, name: str) -> None:
    """Print a notice if `name` does not exist or has no version yet.

    Commands that wait for weights call this first. Such a wait can last forever, for example if the name is mistyped or
    the servers rejected the first version. Without the notice, the user would see no output.
    """
    from paramserver.errors import DeadlineExceeded, NotFound, Unavailable
    from paramserver.model.spec import Mode
    from paramserver.worker.types.spec import check_name

    check_name("name", name)
    try:
        # If the servers are unreachable, print nothing. The caller waits for them too.
        with contextlib.suppress(DeadlineExceeded, Unavailable):
            described = client.fragments(name)[0]
            if described.spec.mode is Mode.PUBLISHED and not described.published:
                say(f"{escape(name)} has no version yet; waiting for one")
    except NotFound:
        say(f"{escape(name)} does not exist yet; waiting for it")


def say(line: str) -> None:
    """Print a timestamped log line to standard error."""
    from paramserver.logs import now

    print(f"{now()} paramserver: {line}", file=sys.stderr, flush=True)


def _runs(client: Client, models: list[ModelSummary]) -> dict[str, list[str]]:
    """Map each training run that is split into several models (fragments) to the names of those models.

    For example, the run "lm" may consist of the models "lm.0" and "lm.1".
    """
    from paramserver.errors import NotFound

    names, split = {one.name for one in models}, {}
    for run in sorted(name.removesuffix(".0") for name in names if name.endswith(".0")):
        with contextlib.suppress(NotFound):
            if run not in names and f"{run}.1" in names:
                split[run] = [one.spec.name for one in client.fragments(run) if one.spec.name in names]
    return split


def _list(values: flags.Values) -> int:
    with runs.connection(values) as client:
        models = client.models() if client else []
        split = _runs(client, models) if client else {}
        owners = sorted({one.name.rpartition("@")[0] for one in models} - {""})
        stored = runs.summaries(values["servers"], owners, values["timeout"]) if owners else []
        names = {one["name"] for one in stored}
        if values["storage"] or client is None:  # The storage's own list is newer than the servers' copy.
            active = {one["storage"]: one["active"] for one in stored}
            found = {one["storage"]: one | {"active": active.get(one["storage"])} for one in runs.in_storage(values)}
            stored = [*(one for one in stored if one["storage"] not in found), *found.values()]
    models = [one for one in models if one.name.rpartition("@")[0] not in names]
    if values["json"]:
        from paramserver.model.spec import optimizer_fields

        shown = [asdict(one) | {"optimizer_parameters": optimizer_fields(one.optimizer)} for one in models]
        print(json.dumps({"models": shown, "runs": split, "stored_runs": stored}))
        return codes.OK
    by_name = {one.name: one for one in models if one.name not in names}
    for run, parts in split.items():
        first, *others = map(by_name.pop, parts)
        parameters = first.parameters + sum(one.parameters for one in others)
        by_name[run] = replace(first, name=f"{run} ({len(parts)} fragments)", parameters=parameters)
    models = [one for _, one in sorted(by_name.items())]
    rows = [
        (escape(one.name), str(one.model), str(one.generation), str(one.parameters), f"{one.ranks_held}/{one.ranks}",
         "open" if one.open else "uninitialized", escape(one.optimizer, SENTENCE_MAX))
        for one in models
    ]  # fmt: skip
    lines = listing(("model", "id", "generation", "parameters", "ranks held", "state", "optimizer"), rows)
    overview = runs.overview(stored, terminal_width() if sys.stdout.isatty() else None)
    print("\n".join(lines + overview if rows or (client and not stored) else overview[1:] or ["no runs"]))
    return codes.OK


def _show(values: flags.Values) -> int:
    from paramserver.admin.status import reached
    from paramserver.server.observe.job_json import job_json
    from paramserver.server.observe.jobs import jobs_of

    with connected_as_operator(values) as client:
        fragments = client.fragments(values["MODEL"])
        run = runs.summary(client, fragments[0]) if _run_version(fragments[0]) else None
        pushes, stream = _pushes(client, fragments[0]), _stream(client, fragments[0])
    if run is not None:
        print(json.dumps(_as_json(fragments[0]) | run) if values["json"] else runs.described(run))
        return codes.OK
    answers = _statuses(values, fragments[0])
    used = [one for one in table_usage.usage(answers) if one.model == fragments[0].model]
    job = next((one for one in jobs_of(reached(answers)) if one.model == fragments[0].model), None)
    if not values["json"]:
        described = "\n\n".join(_described(one, pushes) for one in fragments)
        print(*training.lines(job), described, *table_usage.lines(used), *streams.lines(stream), sep="\n")
        return codes.OK
    if len(fragments) == 1:
        fields = _as_json(fragments[0], used) | {"pushes": pushes, "stream": stream}
    else:
        fields = {"name": values["MODEL"], "fragments": list(map(_as_json, fragments))}
    print(json.dumps(fields | {"job": job and job_json(job)}))
    return codes.OK


def _pushes(client: Client, model: Description) -> int | None:
    """Return the pushes of all ranks, or None if the model is not asynchronous or a data group does not respond."""
    from paramserver.errors import ParameterServerError
    from paramserver.worker.api.model.model import components
    from paramserver.worker.api.model.totals import start_pushes

    if not (model.open and model.spec.mode.asynchronous):
        return None
    try:
        with client.model(model.spec.name, timeout=PUSHES_TIMEOUT_S) as reader:
            return start_pushes(components(reader).handle, PUSHES_TIMEOUT_S).result()
    except ParameterServerError as error:
        say(f"warning: the number of pushes is unknown: {escape(error.cause)}")
        return None


def _stream(client: Client, model: Description) -> dict[str, Any] | None:
    from paramserver.errors import ParameterServerError
    from paramserver.model.spec import Mode

    if not model.open or model.spec.mode not in (Mode.FIXED, Mode.SSP, Mode.ASP):
        return None
    try:
        return streams.read(client, model.spec.name)
    except ParameterServerError as error:
        say(f"warning: the offsets of a stream are unknown: {escape(error.cause)}")
        return None


def _statuses(values: flags.Values, model: Description) -> Sequence[Answer]:
    """Return the nodes' statuses, with every rank and the curves of the model's job."""
    from paramserver.admin import status
    from paramserver.v1.paramserver_pb2 import JobsRequest

    jobs = JobsRequest(ranks=model.spec.ranks, curves=values["json"])
    return status.ask_cluster(values["servers"], model=model.model, jobs=jobs)


def _as_json(model: Description, used: Sequence[TableUsage] = ()) -> dict[str, object]:
    from paramserver.model.spec import optimizer_fields

    spec, usage = model.spec, {one.table: asdict(one) for one in used}
    groups = () if spec.has_rate_of_table and not spec.has_own_groups else spec.param_groups
    return {
        "name": spec.name, "model": model.model, "generation": model.generation, "open": model.open,
        "parameters": spec.parameters, "optimizer": spec.shown_optimizer,
        "optimizer_parameters": optimizer_fields(spec.shown_optimizer), "ranks": spec.ranks,
        "reduction": spec.reduction.name, "non_finite": spec.non_finite.name, "block_bytes": spec.block_bytes,
        "log_codec": spec.log_codec.name, "mode": spec.mode.name, "min_workers": spec.min_workers,
        "staleness": spec.staleness,
        "grace_ms": spec.grace_ms, "param_groups": [optimizer_fields(str(one)) for one in groups],
        "buffers": [one.name for one in spec.tensors if one.buffer],
        "learning_rates": [list(one) for one in model.rates],
        "shards": [asdict(shard) for shard in model.shards],
        "ranks_held": [one.rank for one in model.ranks if one.held],
        "tensors": [{"name": one.name, "shape": list(one.shape)} for one in spec.tensors],
        "changes": None if spec.history is None else [
            one._asdict() | {"changes": [change._asdict() for change in one.changes]} for one in spec.history
        ],
        "tables": [{**json.loads(one.to_json()), "usage": usage.get(one.name)} for one in spec.tables],
    }  # fmt: skip


def _run_version(model: Description) -> PublishedVersion | None:
    """Return the newest version if the model stores a `Run`."""
    from paramserver.worker.publish.runs.manifest import is_run

    return model.published[-1] if is_run(model.published) else None


def _blocks(numbers: range) -> str:
    steps = f" in steps of {numbers.step}" if numbers.step > 1 else ""
    return f"{numbers[0]}..{numbers[-1]}{steps}" if numbers else "-"


def _rate_change(model: Description, step: int, rate: float) -> str:
    """Describe a change of the model's learning rate, with the rates that the tables then have."""
    from paramserver.model.plan import StepPlan, table_rates

    pairs = zip(model.spec.tables, table_rates(model.spec, StepPlan(), rate), strict=True)
    tables = ", ".join(f"{escape(one.name)} {own:g}" for table, own in pairs for one in table.separate)
    return f"learning rate {rate:g} from step {step}" + (f" (tables: {tables})" if tables else "")


def _described(model: Description, pushes: int | None = None) -> str:
    from paramserver.model.spec import Mode

    spec = model.spec
    held = listed([one.rank for one in model.ranks if one.held], ", ") or "none"
    state = "open" if model.open else "uninitialized"
    ranks = f"{spec.ranks} ranks"
    if spec.mode is not Mode.FIXED:
        ranks = f"the live workers (at least {spec.min_workers}, at most {spec.ranks})"
    waits = []
    if spec.mode is Mode.ROUNDS:
        ready = f"{spec.min_workers} worker{'s are' if spec.min_workers > 1 else ' is'} ready"
        waits = [f"rounds: once {ready}, a round waits up to {spec.grace_ms / 1000:g} s for the others"]
        if spec.grace_ms == USUAL_GRACE_MS:
            waits = [f"rounds: once {ready}, a round waits for the live workers, or up to 1 s if a worker has grace=1"]
    combined = f"{spec.reduction.name} over {ranks}"
    if spec.mode.asynchronous:
        limit = f" with staleness {spec.staleness}" if spec.mode is Mode.SSP else ""
        combined = f"one update per push of {spec.ranks} ranks ({spec.mode.name}{limit})"
    dense = f"{spec.parameters} parameters in {len(spec.tensors)} tensors, blocks of {spec.block_bytes} bytes"
    optimizer = f"optimizer {spec.optimizer}, " if spec.tensors else ""  # Each table has its own optimizer.
    lines = [
        f"model {escape(spec.name)}: id {model.model}, generation {model.generation}, {state}",
        dense if spec.tensors else "embedding tables only, no dense parameters",
        f"{optimizer}{combined}, ranks held: {held}",
        *waits,
        *([] if pushes is None else [f"pushes of all ranks: {pushes}"]),
        f"non-finite gradients: {spec.non_finite.name}; sums logged in {spec.log_codec.name}",
        *(_rate_change(model, step, rate) for step, rate in sorted(dict(model.rates).items())),
        "",
        *listing(
            ("group", "blocks"),
            [(str(one.group), _blocks(one.numbers)) for one in model.shards],
        ),
    ]
    if shapes := [(escape(one.name), str(one.shape)) for one in spec.tensors[:TENSORS_SHOWN]]:
        lines += ["", *listing(("tensor", "shape"), shapes)]
    if len(spec.tensors) > TENSORS_SHOWN:
        lines.append(f"and {len(spec.tensors) - TENSORS_SHOWN} more; --json lists all")
    if spec.tables:
        head = ("table", "dim", "admit after", "expire after", "when full", "optimizer")
        rows = [
            (
                escape(one.name),
                str(one.dim),
                str(one.admit_after),
                str(one.expire_after_steps or "-"),
                one.when_full,
                str(one.optimizer),
            )
            for table in spec.tables
            for one in table.separate
        ]
        lines += ["", *listing(head, rows), f"parts of the tables: {model.parts}, one in each of the groups above"]
    if spec.history:
        lines += ["", "changes:", *(f"  {escape(str(one), 2000)}" for one in spec.history)]
    return "\n".join(lines)


def _check_path(values: flags.Values, *, reading: bool) -> None:
    from paramserver.worker.checkpoint.files import check_path

    with told():
        check_path(values["PATH"], reading=reading)


def _save(values: flags.Values) -> int:
    options = {key: values[key] for key in ("step", "timeout", "weights_only")}
    name, suffix = values["MODEL"], Path(values["PATH"]).suffix.lower()
    if suffix not in ("", ".pt", ".pth", ".dcp") or os.path.isdir(values["PATH"]):
        _check_path(values, reading=False)
    with runs.connection(values) as client, progress_bar("saving") as progress:
        if client is not None and not runs.is_run(values, client, name):
            if values["milestone"]:
                raise CommandError(f"{escape(name)} is not a run", "omit --milestone", code=codes.USAGE)
            saved = client.save(name, values["PATH"], progress=progress, **options)
        elif suffix in (".safetensors", ".npz"):
            raise CommandError(
                f"{escape(name)} is a run, which is saved with PyTorch as a .pt file",
                "name a .pt file or a directory, or write only the weights with `model export`",
                code=codes.USAGE,
            )
        else:
            runs.require_torch()
            name, version = runs.selected(name, values["milestone"], values["step"])
            saved = runs.opened(values, client, name).save(values["PATH"], version, weights_only=values["weights_only"])
    if values["json"]:
        print(json.dumps({"model": name, **asdict(saved)}))
    else:
        print(f"saved version {saved.step} of {escape(name)} to {escape(saved.path)}, {saved.size} bytes")
    return codes.OK


def _round(one: Round) -> str:
    """Format the number of an elastic training round.

    If the round's workers updated only some of the model's blocks (slices of its weights), the result also names those
    blocks.
    """
    if one.blocks is None:
        return str(one.round)
    runs = ", ".join(str(first) if count == 1 else f"{first}-{first + count - 1}" for first, count in one.blocks)
    return f"{one.round}, blocks {runs}" if runs else f"{one.round}, no block"


def _rounds(values: flags.Values) -> int:
    with connected(values) as client:
        names = [one.spec.name for one in client.fragments(values["MODEL"])]
        rounds = [(index, one) for index, name in enumerate(names) for one in client.rounds(name)]
    rounds.sort(key=lambda pair: pair[1].round)
    several = len(names) > 1
    if values["json"]:
        print(json.dumps({"rounds": [asdict(one) | ({"fragment": index} if several else {}) for index, one in rounds]}))
        return codes.OK
    rows = [
        (_round(one) + f", fragment {index}" * several,
         ", ".join(f"{member.member}: {member.weight or 'excluded (not finite)'}" for member in one.members),
         ", ".join(map(str, one.late)) or "-", str(sum(member.size_bytes for member in one.members)))
        for index, one in rounds
    ]  # fmt: skip
    print("\n".join(listing(("round", "members and weights", "late", "bytes"), rows)))
    return codes.OK


def _check_save(values: flags.Values, problems: list[str]) -> None:
    if values["milestone"] and values["step"] is not None:
        problems.append("--milestone conflicts with --step")


def _check_load(values: flags.Values, problems: list[str]) -> None:
    if values["force"] and not values["replace"]:
        problems.append("--force needs --replace")


def _load_run(values: flags.Values) -> int:
    if values["replace"]:
        hint = "omit --replace, and choose another --name or delete the run first with `model delete`"
        raise CommandError("a load never replaces a run", hint, code=codes.USAGE)
    if not (name := values["name"]):
        raise CommandError("a saved run has no name", "choose one with --name", code=codes.USAGE)
    runs.require_torch()
    with runs.connection(values) as client:
        step, model = runs.opened(values, client, name).load(values["PATH"]).step, client and client.describe(name)
    loaded = {"name": name, "model": model and model.model, "generation": model and model.generation, "step": step}
    print(json.dumps(loaded) if values["json"] else f"run {escape(name)} will resume at step {step}")
    return codes.OK


def _load(values: flags.Values) -> int:
    path = Path(values["PATH"]).expanduser()
    if path.suffix.lower() in (".pt", ".pth") or path.match("run-*.bin") or os.path.isfile(path / ".metadata"):
        return _load_run(values)
    if not values["servers"]:
        raise CommandError("only a saved run can be loaded without servers", "pass --servers", code=codes.USAGE)
    _check_path(values, reading=True)
    timeout_s = min(values["timeout"], ASK_TIMEOUT_S)
    with connected_as_operator(values, timeout_s) as client, progress_bar("loading") as progress:
        loaded = client.load(
            values["PATH"],
            name=values["name"],
            timeout=values["timeout"],
            progress=progress,
            max_rows=values["max_rows"],
            replace=values["replace"],
            force=values["force"],
        )
    if values["json"]:
        print(json.dumps(asdict(loaded)))
    else:
        place = f"generation {loaded.generation} of {escape(loaded.name)}"
        print(f"{place} is open at version {loaded.step}, id {loaded.model}")
    return codes.OK


def _grow(values: flags.Values) -> int:
    from paramserver.worker.checkpoint.tables import with_max_rows

    with connected(values, min(values["timeout"], ASK_TIMEOUT_S)) as client:
        with_max_rows(client.describe(values["MODEL"]).spec, values["max_rows"])  # Reject a lower limit.
        tables = client.grow(values["MODEL"], values["max_rows"], timeout=values["timeout"]).spec.tables
    tables = tuple(one for table in tables for one in (table, *(table.separate if table.shared else ())))
    if values["json"]:
        print(json.dumps({"model": values["MODEL"], "max_rows": {one.name: one.max_rows for one in tables}}))
    else:
        print("\n".join(listing(("table", "max rows"), [(escape(one.name), str(one.max_rows)) for one in tables])))
    return codes.OK


def _divide(values: flags.Values) -> int:
    name = values["MODEL"]
    with connected(values, min(values["timeout"], ASK_TIMEOUT_S)) as client:
        before = client.describe(name)
        if any(one.held for one in before.ranks):
            say(f"workers hold ranks of {escape(name)}; waiting to see whether their leases expire")
        after = client.divide(name, timeout=values["timeout"])
    if values["json"]:
        parts = {"parts_before": before.parts, "parts": after.parts}
        print(json.dumps({"model": name, "generation": after.generation, **parts}))
    else:
        print(f"parts of {escape(name)}: {after.parts} (before: {before.parts}); its workers can start again")
    return codes.OK


def _delete(values: flags.Values) -> int:
    name = values["MODEL"]
    with runs.connection(values) as client:
        if client is not None and not runs.is_run(values, client, name):
            if not values["yes"]:
                count = sum(one.spec.parameters for one in client.fragments(name))
                _confirm(f"{escape(name)}, {count} parameters, on all servers")
            client.delete(name, force=values["force"], timeout=values["timeout"])
        else:
            run, version = runs.selected(name)
            versions = runs.opened(values, client, run)
            if not values["yes"]:
                _confirm(escape(name) if version else f"the run {escape(name)}, with all its versions and milestones")
            versions.delete(force=values["force"]) if version is None else versions.remove(version)
    print(json.dumps({"deleted": name}) if values["json"] else f"deleted {escape(name)}")
    return codes.OK


def _confirm(what: str) -> None:
    """Ask the user to confirm the deletion. Raise `CommandError` if the user declines or there is no terminal."""
    if not sys.stdin.isatty():
        raise CommandError(
            "cannot ask for confirmation without a terminal",
            "pass --yes to delete without confirmation",
            code=codes.USAGE,
        )
    print(f"delete {what}? [y/N] ", end="", file=sys.stderr)
    sys.stderr.flush()
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CommandError("nothing was deleted", code=codes.REFUSED)


@contextlib.contextmanager
def progress_bar(what: str) -> Iterator[Callable[[int, int], None]]:
    """Yield a callback `(done, total)` that draws a progress bar on standard error.

    The callback does nothing unless standard error is a terminal and the `rich` package is installed.
    """
    if not sys.stderr.isatty() or importlib.util.find_spec("rich") is None:
        yield lambda _done, _total: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, DownloadColumn, Progress, TransferSpeedColumn

    with Progress(BarColumn(), DownloadColumn(), TransferSpeedColumn(), console=Console(stderr=True)) as bar:
        task = bar.add_task(what, total=None)
        yield lambda done, total: bar.update(task, completed=done, total=total)


LIST = runs.StorageVerb(
    "List the models and runs of a cluster, or the runs in a storage.",
    f"examples:\n  paramserver model list {SOME}\n  paramserver model list --storage s3://bucket/runs\n",
    runs.LOOKING_ANYWHERE,
    "model list",
    _list,
)
SHOW = Verb(
    "Show a model's job with its bottleneck and ranks, and then its optimizer, block placement and tensors.",
    f"example:\n  paramserver model show digits {SOME}\n",
    (MODEL, *LOOKING),
    "model show",
    _show,
)
ROUNDS = Verb(
    "List a model's latest rounds, with the contributing workers, their weights and the late workers.",
    f"example:\n  paramserver model rounds lm {SOME}\n",
    (MODEL, *LOOKING),
    "model rounds",
    _rounds,
)
SAVE = runs.StorageVerb(
    "Save a checkpoint of a model while it trains: weights, optimizer state, learning rates and tracked state.",
    f"example:\n  paramserver model save digits digits.safetensors {SOME}\n",
    (VERSIONED, PATH, runs.OPTIONAL_SERVERS, STEP, MILESTONE, WEIGHTS_ONLY, runs.STORAGE, TIMEOUT, JSON),
    "model save",
    _save,
    _check_save,
)
LOAD = runs.StorageVerb(
    "Load a checkpoint as a new model. With --replace, replace the model of that name, which must have the same spec.",
    f"example:\n  paramserver model load digits.safetensors --name digits {SOME}\n",
    (FILE, runs.OPTIONAL_SERVERS, NAME, REPLACE, FORCE_LOAD, MAX_ROWS, runs.STORAGE, TIMEOUT, JSON),
    "model load",
    _load,
    _check_load,
)
GROW = Verb(
    "Raise the row limits of a model's embedding tables while it trains.",
    f"example:\n  paramserver model grow clicks --max-rows items=2000000 {SOME}\n",
    (MODEL, MAX_ROWS._replace(required=True), SERVERS, TIMEOUT, JSON),
    "model grow",
    _grow,
)
DIVIDE = Verb(
    "Divide a model's embedding tables again, into as many parts as a new model would get. Stop its workers first.\n"
    "That is usually one part per server that can lead. A small model, or one with many asynchronous workers, may get\n"
    "fewer parts. A model that would not fit into memory otherwise gets more.\n"
    "The command copies the model. If it is interrupted, the model stays as it was.",
    f"example:\n  paramserver model divide clicks {SOME}\n",
    (MODEL, SERVERS, TIMEOUT._replace(default=3600.0), JSON),
    "model divide",
    _divide,
)
DELETE = runs.StorageVerb(
    "Delete a model on all servers, a Run with its files, or one version or milestone of a Run.",
    f"examples:\n  paramserver model delete digits {SOME}\n  paramserver model delete gpt@warm --storage runs\n",
    (VERSIONED, runs.OPTIONAL_SERVERS, YES, FORCE, runs.STORAGE, TIMEOUT, JSON),
    "model delete",
    _delete,
)
