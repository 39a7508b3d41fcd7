"""Implements `paramserver bench`, which measures a running cluster with temporary models."""

from __future__ import annotations

import contextlib
import re
import secrets
import shlex
import sys
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from paramserver.cli import blas, codes, flags
from paramserver.cli.changes import JSON, admin_of, command_error
from paramserver.cli.cluster import plan
from paramserver.cli.codes import CommandError
from paramserver.cli.connecting import connected
from paramserver.cli.flags import Flag
from paramserver.cli.lab import bench_output
from paramserver.cli.lab.bench_output import Progress, Row, note
from paramserver.cli.stop_request import StopRequest, deferred_signals
from paramserver.cli.text import SENTENCE_MAX, escape
from paramserver.common.listing import listed
from paramserver.lab.bench.load import DENSE, WORKLOADS, Load

if TYPE_CHECKING:
    from paramserver.lab.bench.measurement import Result
    from paramserver.lab.bench.prediction import Setup
    from paramserver.worker.api.client.client import Client

DESCRIPTION = """\
Measure a running cluster, and print its rates and latencies next to the predictions
of `paramserver plan`. Each workload uses a temporary model, and slows other jobs.
Exit with 1 if a lookup is wrong, or if the servers count other pushes than the workers.

workloads:
  lookups  readers look up random rows of an embedding table (linearizable)
  updates  asynchronous workers look up random rows, and push their gradients
  dense    synchronous workers push a dense gradient, and receive the weights;
           each worker's step counts as one operation"""
EPILOG = """\
If the cluster uses access tokens, set PARAMSERVER_ACCESS_TOKEN to an admin token.

examples:
  paramserver bench --servers 10.0.0.1:7101
  paramserver bench --workloads lookups --clients 64 --processes 8 --seconds 60
  paramserver bench --workloads dense --parameters 25M --ranks 4 --disk-mb-per-s 2000
"""
PARAMETERS_MAX = 10**9
PAUSE_S = 5
"""The time that a user at a terminal gets to read the warning about other models."""
MODEL_NAME = re.compile(rf"bench-[0-9a-f]{{12}}-({'|'.join(WORKLOADS)})")


def workload_names(text: str) -> tuple[str, ...]:
    """Parse a list such as `lookups,dense`."""
    return tuple(dict.fromkeys(flags.choice(*WORKLOADS)(one.strip()) for one in text.split(",")))


def parameter_count(text: str) -> int:
    """Parse a count as `plan` does, up to a size that several workers on one machine can hold."""
    with contextlib.suppress(ValueError):
        count = plan.count(text)
        if count <= PARAMETERS_MAX:
            return count
    raise ValueError("expected a count from 1 to 1,000M, such as 25M")


FLAGS = (
    flags.SERVERS,
    Flag("--workloads", f"the workloads to run, in this order [{','.join(WORKLOADS)}]", workload_names,
         metavar="NAME,...", repeats=True),
    Flag("--seconds", "how long to measure each workload", flags.number(0.1, 3600), 5, "SECONDS"),
    Flag("--clients", "the readers of lookups, and the workers of updates", flags.integer(1, 1024), 16, "N"),
    Flag("--keys", "the keys per lookup and per update", flags.integer(1, 100_000), 100, "N"),
    Flag("--ranks", "the workers of dense", flags.integer(1, 1024), 2, "N"),
    Flag("--parameters", "the size of the model of dense", parameter_count, 4 << 20, "COUNT"),
    Flag("--processes", "the processes among which the clients are divided", flags.integer(1, 256), 2, "N"),
    Flag("--timeout", "seconds to wait for each operation", flags.number(0.1, 86_400), 30, "SECONDS"),
    JSON,
    *(flag._replace(section="the servers' machines, only for the prediction") for flag in plan.HARDWARE),
)  # fmt: skip


def run(values: flags.Values, problems: list[str]) -> int:
    flags.raise_problems(problems, "bench")
    blas.one_thread()
    from paramserver.lab.bench.prediction import predicted_per_s

    rows, workloads = [], values["workloads"] or WORKLOADS
    _warn_of_unused_flags(workloads, values)
    with connected(values) as client:
        _require_right_to_delete(values)
        setup = _setup(values)
        _warn_of_other_models(client)
        with deferred_signals() as stop:
            for workload in workloads:
                stop.check()
                load = _load(workload, values)
                rows.append(Row(load, _measure(client, values, load, stop), predicted_per_s(load, setup)))
                bench_output.note_result(rows[-1].result)
    if values["json"]:
        bench_output.print_json(rows, setup)
    else:
        bench_output.print_table(rows, setup)
    failed = [f"{row.load.workload}: {row.result.problem}" for row in rows if row.result.problem]
    if failed:
        raise CommandError("; ".join(failed), "unless another client wrote to the model, report this as a bug")
    return codes.OK


def _load(workload: str, values: flags.Values) -> Load:
    clients = values["ranks"] if workload == DENSE else values["clients"]
    size = {"parameters": values["parameters"]} if workload == DENSE else {"keys": values["keys"]}
    return Load(workload, clients, min(clients, values["processes"]), **size)


# --- before the first model is created


def _warn_of_unused_flags(workloads: Sequence[str], values: flags.Values) -> None:
    of_dense, of_tables = ("ranks", "parameters"), ("clients", "keys")
    if DENSE in workloads and len(workloads) > 1:
        return
    used, unused = (of_dense, of_tables) if DENSE in workloads else (of_tables, of_dense)
    for key in unused:
        if key in values.given:
            note(f"warning: --{key} has no effect on {' or '.join(workloads)}; use --{used[0]} and --{used[1]}")


def _require_right_to_delete(values: flags.Values) -> None:
    """A worker's token could create a model but not delete it. Listing the tokens needs the same role as deleting."""
    from paramserver.admin.requests import AdminError
    from paramserver.net import tls

    credentials = tls.from_environment()
    if credentials is None or not credentials.access_token:
        return
    try:
        admin_of(values).tokens()
    except AdminError as error:
        if error.code != "PERMISSION_DENIED":
            raise command_error(error) from None
        cause = "bench must delete its models, but this access token lacks the admin role"
        hint = f"set {tls.ACCESS_TOKEN} to an admin token, such as one from token create --role admin --ttl 1h"
        raise CommandError(cause, hint, code=codes.REFUSED) from None


def _setup(values: flags.Values) -> Setup:
    from paramserver.admin import status
    from paramserver.lab.bench.prediction import setup_of

    answers = status.ask_cluster(values["servers"])
    nodes = status.reached(answers)
    silent = [f"{one.address} ({one.cause})" for one in answers if isinstance(one, status.UnreachableNode)]
    if not nodes:
        cause = f"no server reported its status: {listed(silent, ', ')}"
        raise CommandError(cause, "check the cluster with paramserver status", code=codes.UNREACHABLE)
    if silent:
        note(f"warning: these servers do not respond: {escape(listed(silent, ', '), SENTENCE_MAX)}")
    return setup_of(nodes, values["link_gbit"], values["disk_mb_per_s"], values["cores"])


def _warn_of_other_models(client: Client) -> None:
    names = [one.name for one in client.models()]
    of_copies = [name for name in names if MODEL_NAME.fullmatch(name)]
    of_jobs = [escape(name) for name in names if not MODEL_NAME.fullmatch(name)]
    if of_copies:
        note(f"warning: these models belong to another copy of bench: {listed(of_copies, ', ')}")
        note("if that copy has ended, delete each with: paramserver model delete NAME --yes --force")
    if of_jobs:
        note(f"warning: this load will slow the cluster's other models: {listed(of_jobs, ', ')}")
    if of_jobs and sys.stderr.isatty():
        note(f"starting in {PAUSE_S} s; press Ctrl-C to cancel")
        time.sleep(PAUSE_S)


# --- one workload


def _measure(client: Client, values: flags.Values, load: Load, stop: StopRequest) -> Result:
    from paramserver.errors import NotFound, OutcomeUnknown
    from paramserver.lab.bench.measurement import measure
    from paramserver.processes.errors import ProcessError

    seconds = values["seconds"]
    with _temporary_model(client, values, load.workload, stop) as name, contextlib.closing(Progress(seconds)) as shown:
        note(f"{load.workload}: {bench_output.described(load)}, model {name}")
        try:
            return measure(client, values["servers"], name, load, seconds, check=stop.check, progress=shown.show)
        except ProcessError as error:
            raise CommandError(error.cause, error.hint) from None
        except NotFound:
            raise CommandError(f"another client deleted the model {name}", "run the command again") from None
        except OutcomeUnknown as error:
            hint = "check the cluster with paramserver status, or raise --timeout"
            raise CommandError(error.cause, hint, code=codes.UNREACHABLE) from None


@contextlib.contextmanager
def _temporary_model(client: Client, values: flags.Values, workload: str, stop: StopRequest) -> Iterator[str]:
    """Yield a new name, and delete the model of that name afterwards (F7 bench-owns-its-model)."""
    from paramserver.errors import ParameterServerError

    name = f"bench-{secrets.token_hex(6)}-{workload}"
    try:
        yield name
    except BaseException:
        if stop.number:
            note(f"deleting {name}; press Ctrl-C to skip this")
        with contextlib.suppress(ParameterServerError):  # The first error decides the exit code.
            _delete(client, values, name)
        raise
    _delete(client, values, name)


def _delete(client: Client, values: flags.Values, name: str) -> None:
    """Delete the model if it exists. If that fails or is interrupted, print the command that deletes it."""
    from paramserver.errors import NotFound

    try:
        client.delete(name, force=True)
    except NotFound:
        pass
    except BaseException:
        words = ["paramserver", "model", "delete", name, "--yes", "--force", "--servers", ",".join(values["servers"])]
        for flag in (flags.CLUSTER_NAME, *flags.TLS):
            if flag.key in values.given:
                words += [flag.name, values[flag.key]]
        note(f"warning: the model {name} may still exist; to delete it, run:\n  {shlex.join(words)}")
        raise
