"""Implements `paramserver serve`, which serves predictions over HTTP from the newest version of a model's weights.

The weights can come from a publisher, from a model that is being trained on the servers, or from an exported file. This
module checks the flags and turns errors into messages and exit codes. `paramserver.serving` handles HTTP and loads the
weights.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from paramserver.cli import blas, codes, flags
from paramserver.cli.codes import CommandError
from paramserver.cli.connecting import connected, told
from paramserver.cli.flags import Flag
from paramserver.cli.models import classifier
from paramserver.cli.models.models import say_if_missing
from paramserver.cli.text import SENTENCE_MAX, escape

if TYPE_CHECKING:
    from paramserver.serving.predictors import Maker
    from paramserver.serving.replica import LoadedVersion, LoadedVersions
    from paramserver.serving.sources import Source

DESCRIPTION = """\
Serve predictions at POST /predict from the newest version of published weights, or of a model that is training on the
servers. Versions are switched without dropping requests. Prints `ready name=... version=... epoch=... address=...` once
the first version is loaded; logs go to standard error."""
EPILOG = """\
example, with `def predict(weights, inputs)` in ./my_model.py:
  paramserver serve policy --module my_model:predict --servers 127.0.0.1:7101
  curl --noproxy '*' -d '[[1, 2, 3]]' http://127.0.0.1:8000/predict

example for a network that `paramserver worker` trains, which needs no --module:
  paramserver serve digits --servers 127.0.0.1:7101
"""
NOTICE_S = 1.0


def _module(text: str) -> str:
    module, colon, name = text.partition(":")
    if not colon or not name.isidentifier() or not all(part.isidentifier() for part in module.split(".")):
        raise ValueError("expected module:name, such as my_model:predict")
    return text


def _hosts(text: str) -> tuple[str, ...]:
    names = tuple(one.strip() for one in text.split(","))
    if not all(re.fullmatch(r"[\w.-]+", one, re.ASCII) for one in names):
        raise ValueError("expected host names without a scheme or port, such as predict.example.com")
    return names


FLAGS = (
    Flag(
        "NAME", "name of the published weights or of the model", flags.name_value, metavar="NAME", required=True
    ),
    flags.SERVERS,
    Flag(
        "--weights",
        "serve this export or checkpoint without servers; NAME only labels the metrics",
        flags.path,
        metavar="FILE",
    ),
    Flag(
        "--module",
        "the predictor: a function of (weights, inputs), or a class constructed from weights and called with inputs",
        _module,
        metavar="MODULE:NAME",
    ),
    *classifier.FLAGS,
    Flag("--listen", "address to bind for HTTP", flags.endpoint, "127.0.0.1:8000", "HOST:PORT"),
    Flag("--allow-remote", "allow a non-loopback address; the port has no authentication"),
    Flag(
        "--allow-host",
        "also accept these names in the Host header, such as the name of a reverse proxy",
        _hosts,
        metavar="NAME,...",
        repeats=True,
    ),
    Flag("--threads", "number of requests to compute concurrently", flags.integer(1, 256), 1, "N"),
    Flag(
        "--request-bytes-max", "maximum size of a request body", flags.integer(1, 2**30), 8 << 20, "BYTES"
    ),
    Flag(
        "--max-staleness",
        "fail /readyz when the served version has been stale for this long, even during an outage [no limit]",
        flags.number(5, 31 * 86_400),
        metavar="SECONDS",
    ),
    Flag("--cache-rows", "number of rows to cache per embedding table", flags.integer(0, 2**30), 100_000, "N"),
    Flag(
        "--refresh-interval",
        "maximum staleness of a cached row, and the pause (up to 1 s) between versions of a model that is training; "
        "with --copy-tables, the minimum time between versions",
        flags.number(0, 86_400),
        1.0,
        "SECONDS",
    ),
    Flag("--copy-tables", "keep complete embedding tables in memory, read together with the dense weights"),
    Flag("--allow-stale", "without a majority of the servers, serve the rows of any replica instead of failing"),
    Flag("--timeout", "seconds to wait for the servers to respond", flags.number(0.1, 86_400), 30.0, "SECONDS"),
)  # fmt: skip


def adjust(known: tuple[Flag, ...], parsed: argparse.Namespace) -> tuple[Flag, ...]:
    """Make --servers optional if --weights is given."""
    if parsed.weights is None:
        return known
    return tuple(flag._replace(required=False) if flag is flags.SERVERS else flag for flag in known)


def run(values: flags.Values, problems: list[str]) -> int:
    from paramserver.server.config import is_loopback, split_address

    if {"module", "data"} <= values.given:
        problems.append("--data cannot be used with --module; it is for a network that `paramserver worker` trains")
    if {"cache_rows", "copy_tables"} <= values.given:
        problems.append("--cache-rows cannot be used with --copy-tables, which keeps all rows")
    if values["allow_stale"] and values["copy_tables"]:
        problems.append("--allow-stale cannot be used with --copy-tables, which reads no rows during a request")
    address = values["listen"]
    host = split_address(address)
    if host is None or not (is_loopback(host[0]) or values["allow_remote"]):
        problems.append(
            f"--listen {address} is not loopback, and the port has no authentication; add --allow-remote to bind it"
        )
    flags.raise_problems(problems, "serve")
    if values["module"] is None:
        blas.one_thread()

    import paramserver
    from paramserver.consensus.descriptors import raise_limit
    from paramserver.errors import InvalidArgument
    from paramserver.logs import log_to_stderr
    from paramserver.serving.follower import VersionFollower
    from paramserver.serving.replica import PredictorUnavailable
    from paramserver.serving.service import Service
    from paramserver.serving.sources import FileSource

    log_to_stderr()
    raise_limit()  # the service's connections need more than the usual 1,024 file descriptors
    classifiers = classifier.Classifiers(values, "serve it with --module MODULE:NAME")
    make = _maker(values, classifiers)
    try:
        service = Service(
            values["NAME"],
            make,
            address,
            threads=values["threads"],
            request_bytes_max=values["request_bytes_max"],
            staleness_s_max=values["max_staleness"],
            hosts=values["allow_host"] or (),
        )
    except OSError as error:
        hint = "stop the process that uses this address, or choose another with --listen"
        raise CommandError(f"cannot bind {address}: {error.strerror or error}", hint, code=codes.USAGE) from None

    def ready(replica: LoadedVersion) -> None:
        name = escape(values["NAME"])
        print(f"ready name={name} version={replica.version} epoch={replica.epoch} address={address}", flush=True)

    with contextlib.ExitStack() as stack:
        follow: Callable[[LoadedVersions], Source]
        if values["weights"] is not None:
            with told():
                follow = partial(FileSource, classifiers.read_file(values["weights"]))
        else:
            client = stack.enter_context(connected(values))
            classifiers.use_servers(client, values["NAME"])
            if values["allow_stale"]:  # The notice needs a majority, and must not delay the start.
                client.timeout = min(values["timeout"], NOTICE_S)
            say_if_missing(client, values["NAME"])
            client.timeout = values["timeout"]
            connect = partial(paramserver.connect, values["servers"], timeout=values["timeout"])
            tls_problem = partial(_tls_problem, values["servers"])
            tables = {option: values[option] for option in ("cache_rows", "refresh_interval", "copy_tables")}
            subscribe = partial(paramserver.Subscriber, **tables)
            follow = partial(
                VersionFollower,
                values["NAME"],
                client=client,
                connect=connect,
                tls_problem=tls_problem,
                subscribe=subscribe,
                refresh_s=values["refresh_interval"],
                allow_stale=values["allow_stale"],
            )
        try:
            asyncio.run(service.run(follow, ready))
        except PredictorUnavailable as error:
            with told():
                if values["module"] is None and isinstance(error.__cause__, InvalidArgument):
                    raise error.__cause__ from None
            hint = "see the traceback in the log, and check the name and --module or --data"
            raise CommandError(escape(error, SENTENCE_MAX), hint) from None
    return codes.OK


def _tls_problem(servers: Sequence[str]) -> str:
    """Return the reason why TLS fails, if it fails with every server. Otherwise return ""."""
    from paramserver.net import tls, tls_problems

    problems = [tls_problems.explain(address, tls.certificates(tls.from_environment())) for address in servers]
    return problems[0] if all(problems) else ""


def _maker(values: flags.Values, classifiers: classifier.Classifiers) -> Maker:
    if values["module"] is not None:
        from paramserver.serving.predictors import NoPredictor, from_module

        try:
            return from_module(values["module"])
        except NoPredictor as error:
            if error.__cause__ is not None:
                logging.getLogger(__name__).error("importing %s", values["module"], exc_info=error.__cause__)
            raise CommandError(escape(error, SENTENCE_MAX), "nothing was started", code=codes.USAGE) from None
    from paramserver.serving.bundled import Bundled

    return lambda weights: Bundled(classifiers.of(weights))
