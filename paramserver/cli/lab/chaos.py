"""Implements `paramserver chaos run|soak`, which injects faults into a local cluster and reports their effects.

This module defines the flags, prints the result and writes the result files. `paramserver.lab.chaos` injects the faults
into real server processes and checks the outcome.
"""

from __future__ import annotations

import json
import os
import shlex
import sys
import textwrap
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

from paramserver.cli import codes, flags, paths
from paramserver.cli.changes import Verb
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag
from paramserver.cli.jobs.rehearse import HANG_TIMEOUT, SCRIPT_FLAGS, SCRIPT_HELP, script_of
from paramserver.cli.protocol import PROTOCOL, server_flags
from paramserver.cli.text import SENTENCE_MAX, escape, listing
from paramserver.common.listing import counted
from paramserver.lab.chaos import overview, reader_impact
from paramserver.lab.chaos.table import network_lines
from paramserver.lab.chaos.targets import TARGETS, by_target
from paramserver.lab.scripts.script import HANG_S, RUN_DIRECTORY
from paramserver.logs import now
from paramserver.server import defaults

if TYPE_CHECKING:
    from paramserver.lab.chaos.plan import FaultPlan
    from paramserver.lab.chaos.result import ChaosResult, FaultResult
    from paramserver.lab.chaos.run import ChaosOptions
    from paramserver.lab.hosts import Hosts


SUITE_NAMES = ("slice", "quick", "full", "failures", "readers", "soak")
SEED = Flag("--seed", "random seed for targets, times and durations; the same seed gives the same plan",
            flags.integer(0, 2**31 - 1), 1, "N")  # fmt: skip
PLAN = Flag("--plan", "a JSON or TOML plan to run instead of a suite (docs/faults.md)", flags.path, None, "FILE")
KINDS = Flag("--kinds", "inject only these kinds of faults (comma-separated)", flags.text_value, None, "NAME,...")
OUT = Flag("--out", "directory for chaos.json, chaos.md and chaos.html, and for logs and server data during the run",
           flags.path, None, "FOLDER")  # fmt: skip
NETWORK = Flag("--network", "how partitions and rate limits are injected: namespaces (real packets; needs root, "
               "iproute2 and nftables), proxies, or auto (namespaces where available, but proxies for a script)",
               flags.choice("auto", "namespaces", "proxies"), "auto", "NAME")  # fmt: skip
KEEP = Flag("--keep", "keep logs and server data even if all checks pass")
JSON = Flag("--json", "print the result as one JSON object, and progress to standard error")
STRICT = Flag("--strict", "exit with 1 if the weights of the script could not be compared")
SIZES = (
    Flag("--model-mb", "also train a model with this many MB of weights, with AdamW and without a pause",
         flags.integer(0, 100_000), None, "MB"),
    Flag("--table-mb", "also train a full embedding table of this size", flags.integer(0, 100_000), None, "MB"),
    Flag("--async-workers", "also run this many asynchronous workers on a table, and count their pushes",
         flags.integer(0, 256), None, "N"),
    Flag("--readers", "also run this many readers of that table with a timeout of 100 ms, and measure them per fault",
         flags.integer(0, 64), None, "N"),
    Flag("--groups", "number of data groups (default one per server)", flags.integer(1, 256), None, "N"),
    Flag("--disk-mb-per-s", "write rate of each server's disk; further servers get the last rate, and 0 is unlimited",
         lambda text: tuple(map(flags.number(0, 100_000), text.split(","))), None, "RATE,..."),
    Flag("--disk-mb", "capacity of each server's disk", flags.integer(0, 10**7), None, "MB"),
)  # fmt: skip
CLUSTER = (
    Flag("--nodes", "number of servers [3, or one per replica]", flags.integer(3, 7), None, "N"),
    Flag("--replicas", "number of replicas of each group: 3 or 5 [3]", flags.replica_count, None, "N"),
)
ELECTION_TIMEOUT = Flag("--election-timeout-ms", f"the servers' election timeout [{defaults.ELECTION_TIMEOUT_MS}]",
                        flags.integer(2 * defaults.HEARTBEAT_MS, 5000), None, "MS")  # fmt: skip
SETTINGS = (PROTOCOL, *CLUSTER, ELECTION_TIMEOUT)
"""The flags for which `chaos compare` accepts several values."""
OWN_WORKERS = dict.fromkeys(
    ("kill_worker_for_good", "join_worker", "change_model"), "it acts on a built-in workload, not on a script"
)
BY_SIZE = ("bitflip_snapshot", "rate_limit", "lane_cut", "lane_one_way", "lane_trickle")
KINDS_HELP = "\nkinds of faults:\n" + "".join(
    textwrap.fill(f"  {target}: {', '.join(kinds.split())}", 78, subsequent_indent="    ") + "\n"
    for target, kinds in TARGETS.items()
)


# The summary for a terminal has one row per kind of fault, and its table fits in 80 columns. For the built-in
# workloads, files and pipes get the complete Markdown report from `paramserver.lab.chaos.table` instead.

HEAD = ("fault", "times", "median stall", "worst stall", "result")


def lines(result: ChaosResult) -> list[str]:
    """Format the result as plain text. Lines that may contain a path are neither wrapped nor shortened."""
    out = [
        f"{result.verdict.capitalize()}: {escape(overview.cause(result), None)}",
        *(f"  also failed: {escape(problem, None)}" for problem in result.problems[1:]),
        *[overview.INCOMPLETE] * (result.incomplete and bool(result.problems)),
        *(escape(line, None) for line in overview.unchecked(result)),
    ]
    if expensive := overview.most_expensive(result):
        out += ["Most expensive faults:", *(f"  {escape(line)}" for line in expensive)]
    if overview.script_of(result):  # The progress lines have shown each fault, and --out has the tables.
        return out + [f"Not run: {escape(', '.join(result.skipped), None)}"] * bool(result.skipped and result.faults)
    out += [
        f"In {result.seconds:.0f} s:",
        *(f"  {what}: {count}" for what, count in overview.counts(result).items()),
        f"  faults after which training did not resume: {result.summary.hangs}",
        *(f"  {label}: {value}" for label, value in overview.replication(result).items()),
        "",
    ]
    rows: list[tuple[str, ...]] = []
    for target, kinds in by_target(one.kind for one in result.faults).items():
        rows.append((target, "", "", "", ""))
        rows += [_row(kind, [one for one in result.faults if one.kind == kind]) for kind in kinds]
    out += listing(HEAD, rows)
    if readers := reader_impact.rows(result):
        out += ["", *listing(reader_impact.HEAD, [tuple(map(escape, cells)) for cells in readers])]
        out += [part for note in reader_impact.notes(result) for part in textwrap.wrap(escape(note, None), 80)]
    out += [part for line in network_lines(result) for part in textwrap.wrap(escape(line, None), 80)]
    out += [f"not run: {escape(kind)}: {escape(why, SENTENCE_MAX)}" for kind, why in result.skipped.items()]
    return out


def _row(kind: str, some: list[FaultResult]) -> tuple[str, ...]:
    """Return the table row for one kind of fault. The stall times leave out faults with an inconclusive result."""
    valid = [one for one in some if one.valid]
    stalls = overview.stalls(one.stall_ms for one in valid)
    wrong = (one.lost or one.duplicated or one.stale_reads or one.went_back for one in valid)
    if any(wrong) or any(one.hang or one.bit_identical is False for one in valid):
        found = "FAILED"
    else:
        found = "inconclusive" if len(valid) < len(some) else "passed"
    return f"  {escape(kind)}", str(len(some)), _ms(stalls.p50), _ms(stalls.max), found


def _ms(value: float | None) -> str:
    return "-" if value is None else f"{value:.0f} ms"


def _run(values: flags.Values) -> int:
    return _chaos(values, "run")


def _soak(values: flags.Values) -> int:
    return _chaos(values, "soak")


def check(values: flags.Values, problems: list[str]) -> None:
    from importlib.util import find_spec

    if "suite" in values.given and values["plan"]:
        problems.append("--suite and --plan: choose one")
    out = Path(values["out"]) if values["out"] else None
    if out is not None:
        problems += paths.not_empty(out, "--out")
    wrong, why = (
        (SIZES[:4], "does not apply to a script") if values.command else ((*SCRIPT_FLAGS, STRICT), "needs a script")
    )
    problems += [f"{flag.name} {why} after --" for flag in wrong if flag.key in values.given]
    if not values.command and find_spec("sklearn") is None:
        problems.append("the digits data set needs scikit-learn: pip install 'paramserver[demo]'")
    plan_of(values, problems)


def plan_of(values: flags.Values, problems: list[str]) -> tuple[FaultPlan, dict[str, str]] | None:
    """Return the selected plan and the kinds that cannot run. If it is invalid, add to `problems` and return None."""
    from paramserver.lab.chaos.plan_file import PlanError, changed, load, narrowed
    from paramserver.lab.chaos.schedule import skipped
    from paramserver.lab.chaos.suites import SUITES

    try:
        plan = load(Path(values["plan"])) if values["plan"] else SUITES[values["suite"]]
        kinds = [kind.strip() for kind in (values["kinds"] or "").split(",") if kind.strip()]
        plan = narrowed(plan, kinds, values["repetitions"])
        plan = changed(plan, values.set_ones(flag.key for flag in (*SIZES, *CLUSTER)))
        away = skipped(plan)
        if values.command:
            sized = () if kinds or values["plan"] else BY_SIZE
            unfit = OWN_WORKERS | dict.fromkeys(sized, "it suits only some model sizes; select it with --kinds")
            away |= {one.kind: unfit[one.kind] for one in plan.faults if one.kind in unfit}
            plan = replace(plan, faults=tuple(one for one in plan.faults if one.kind not in unfit))
            plan = _for_script(plan, values)
        if values["hang_timeout"]:
            plan = replace(plan, hang_s=values["hang_timeout"])
        if all(one.kind in away for one in plan.faults):
            raise PlanError([f"{kind} cannot run: {why}" for kind, why in away.items()])
    except PlanError as error:
        problems += error.problems
        return None
    return plan, away


def _for_script(plan: FaultPlan, values: flags.Values) -> FaultPlan:
    """Replace the defaults that suit only the built-in workloads."""
    from paramserver.lab.chaos.plan import FaultPlan

    plan = replace(plan, readers=0)
    if not values["plan"] or plan.hang_s == FaultPlan().hang_s:
        plan = replace(plan, hang_s=HANG_S)
    if values["plan"] or values["repetitions"]:
        return plan
    kills = min(2, values["workers"])  # These hit rank 0 and the last rank.
    faults = (
        replace(one, repetitions=max(kills, one.repetitions)) if one.kind == "kill_worker" else one
        for one in plan.faults
    )
    return replace(plan, faults=tuple(faults))


def begin(values: flags.Values, stream: TextIO) -> Callable[[str], None]:
    """Prepare --out and the output. Return the function that prints a line of progress."""
    os.environ.setdefault("GRPC_VERBOSITY", "ERROR")  # keep gRPC's log lines out of our output
    if values["out"]:
        paths.made(Path(values["out"]), f"--out {values['out']}")

    def tell(text: str) -> None:
        time = "" if stream.isatty() else f"{now()} "  # omit timestamps on a terminal to save width
        print(f"{time}{escape(text, 1000)}", file=stream, flush=True)

    if values.command and not any(RUN_DIRECTORY in word for word in values.command):
        tell(f"warning: the script runs several times, and writes its usual files; pass it {RUN_DIRECTORY} for them")
    return tell


def options_of(values: flags.Values, mode: str, network: str, hosts: Hosts | None) -> ChaosOptions:
    """Return the options of one run. The flags must have passed `check`."""
    from paramserver.lab.chaos.run import ChaosOptions

    selected = plan_of(values, [])
    assert selected is not None
    plan, skipped = selected
    timeout_ms = values[ELECTION_TIMEOUT.key]
    return ChaosOptions(
        plan=plan,
        seed=values["seed"],
        command=shlex.join(["paramserver", *sys.argv[1:]]),
        replay=_replay(values, mode, network and ("proxies" if hosts is None else "namespaces")),
        minutes=values["minutes"] if mode == "soak" else None,
        folder=Path(values["out"]) if values["out"] else None,
        keep=values["keep"],
        server_flags=(*server_flags(values), *((ELECTION_TIMEOUT.name, str(timeout_ms)) if timeout_ms else ())),
        hosts=hosts,
        script=script_of(values) if values.command else None,
        skipped=skipped,
        strict="strict" in values.given,
    )


def _chaos(values: flags.Values, mode: str) -> int:
    from paramserver.lab.chaos.report.write import write
    from paramserver.lab.chaos.result import to_json
    from paramserver.lab.chaos.run import run_chaos
    from paramserver.lab.chaos.table import markdown
    from paramserver.processes.errors import ProcessError

    stream = sys.stderr if values["json"] else sys.stdout
    tell, options = begin(values, stream), options_of(values, mode, "", None)
    plan, out = options.plan, options.folder
    network = network_of(values, plan) if mode == "run" else ""
    try:
        with hosts_for(network, plan.nodes, tell) as hosts:
            result = run_chaos(options_of(values, mode, network, hosts), tell)
    except ProcessError as error:
        raise CommandError(error.cause, " | ".join(error.hint.splitlines())) from error
    shown = "\n".join(lines(result)) if stream.isatty() or values.command else markdown(result)
    print(shown, file=stream, flush=True)
    print_failure(result)
    if values["json"]:
        keys = ("verdict", "problems", "unchecked", "compared_steps") if values.command else ()
        more = {key: getattr(result, key) for key in keys}
        if readers := reader_impact.by_kind(result):
            more |= {"readers": to_json(readers), "went_back": overview.counts(result)["reads that went back"]}
        print(json.dumps(to_json(result.summary) | {"incomplete": result.incomplete} | more), flush=True)
    if out is not None:
        # Write the files last, so that the user still sees the result if the disk is full.
        with paths.writing(out):
            (out / "chaos.json").write_text(json.dumps(to_json(result)) + "\n", encoding="utf-8")
            (out / "chaos.md").write_text(markdown(result), encoding="utf-8")
            missing = write(result, out / "chaos.html")
        if missing:
            print(missing, file=sys.stderr)
    if result.incomplete:
        raise KeyboardInterrupt
    return codes.OK if result.passed else codes.CHECK_FAILED


def network_of(values: flags.Values, plan: FaultPlan) -> str:
    """Return the value of --network, or "" if no fault in the plan can use network namespaces."""
    from paramserver.lab.chaos.schedule import on_hosts

    if on_hosts(plan):  # In a namespace, a script could not download its data.
        return "proxies" if values.command and values["network"] == "auto" else str(values["network"])
    if values["network"] == "namespaces":
        raise CommandError(
            "--network namespaces: no fault of this plan can run on network namespaces",
            "add a partition or rate_limit, and do not limit the disks or set `together` or `links` in the plan",
        )
    return ""


@contextmanager
def hosts_for(network: str, nodes: int, tell: Callable[[str], None]) -> Iterator[Hosts | None]:
    """Yield one network namespace (a virtual host) per node, or None if proxies must emulate the network faults.

    A virtual switch connects the hosts, and this process moves into the switch's namespace. The move must happen before
    gRPC starts the threads that open connections. Raises `HostsUnavailable` if `network` is "namespaces" but the
    namespaces cannot be created.
    """
    from paramserver.lab.hosts import Hosts, HostsUnavailable

    hosts = None
    try:
        if network in ("auto", "namespaces"):
            # Try each operation now, so that missing kernel support is detected before the first fault.
            hosts = Hosts(nodes, mbit=1000)
            for host in range(nodes):
                hosts.limit(host, None)
            hosts.isolate(0)
            hosts.heal()
    except HostsUnavailable as error:
        if hosts is not None:
            hosts.close()
        if network == "namespaces":
            raise
        hosts = None
        tell(f"proxies emulate all network faults: {error.cause}; for real faults, {error.hint}")
    if hosts is None:
        yield None
        return
    with hosts, hosts.entered():
        yield hosts


def print_failure(result: ChaosResult) -> None:
    if result.problems:
        print(f"{counted(len(result.problems), 'check')} failed", file=sys.stderr)
    if result.kept:
        print(f"logs and server data: {escape(result.kept, None)}", file=sys.stderr, flush=True)
    if not result.passed:
        print(f"to repeat this plan: {escape(result.replay, None)}", file=sys.stderr, flush=True)


def _replay(values: flags.Values, mode: str, network: str) -> str:
    """Return the command line that repeats this run."""
    words = ["paramserver", "chaos", mode]
    names = "suite", "plan", "kinds", "repetitions", "minutes", "hang_timeout"
    for name in (*names, *(flag.key for flag in (*SETTINGS, *SIZES))):
        if name in values.given:
            value = ",".join(f"{rate:g}" for rate in values[name]) if name == "disk_mb_per_s" else str(values[name])
            words += [f"--{name.replace('_', '-')}", value]
    if network:
        words += ["--network", network]
    words += ["--strict"] * ("strict" in values.given)
    script = ["-n", str(values["workers"]), *script_of(values).flags, "--", *values.command] if values.command else []
    return shlex.join([*words, "--seed", str(values["seed"]), *script])


REPETITIONS = Flag(
    "--repetitions", "number of faults of each kind; overrides the plan", flags.integer(1, 10_000), None, "N"
)
SCRIPT_EXAMPLE = "paramserver chaos run -n 2 -- python train.py"
RUN = Verb(
    "Start a cluster on this machine and inject faults under load. Report stall times, lost or duplicated updates, "
    "stale reads, and whether the weights are bit-identical to a run without faults. A training script after -- "
    "replaces the built-in workloads.",
    f"examples:\n  {SCRIPT_EXAMPLE}\n  paramserver chaos run --suite quick --json\n  paramserver chaos run --kinds "
    "kill_leader,pause_leader --repetitions 10 --seed 7 --out results\n\nExits with 1 after a lost or duplicated "
    "update, a stale read, a read that went back, differing weights, a hang, a failed script, or an inconclusive "
    "fault.\n"
    + SCRIPT_HELP + KINDS_HELP,
    (
        Flag("--suite", "a built-in plan: slice (45 s), quick (a few minutes), full (more than 500 faults), "
             "failures (killed and frozen processes) or readers (an online service)",
             flags.choice(*SUITE_NAMES), "quick", "NAME"),
        PLAN, KINDS, REPETITIONS, SEED, *SETTINGS, *SIZES, NETWORK, OUT, KEEP, JSON, HANG_TIMEOUT, *SCRIPT_FLAGS,
        STRICT,
    ),
    "chaos run",
    _run,
    check,
    COMMAND=SCRIPT_EXAMPLE,
)  # fmt: skip
SOAK = Verb(
    "Inject a mix of faults into one cluster for a given time, and check the servers for memory and file descriptor "
    "leaks.",
    "example:\n  paramserver chaos soak --minutes 30 --json --out soak\n\nExits with 1 if a check of `chaos run` "
    "fails or a leak is found.\n" + KINDS_HELP,
    (
        Flag("--minutes", "duration of the run", flags.number(0.1, 100_000), 30.0, "N"),
        Flag("--suite", "a built-in plan", flags.choice(*SUITE_NAMES), "soak", "NAME"),
        PLAN, KINDS, REPETITIONS, SEED, *SETTINGS, *SIZES, OUT, KEEP, JSON, HANG_TIMEOUT,
    ),
    "chaos soak",
    _soak,
    check,
)  # fmt: skip
