"""`paramserver serve`: answers requests from the newest version of published weights, or of a model that is trained.

Owns the flags, and what each error is told as. Must not know: HTTP, how weights are read.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from paramserver.cli import blas, codes, flags
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag
from paramserver.cli.models import connected, say_if_missing
from paramserver.cli.text import SENTENCE_MAX, escape

if TYPE_CHECKING:
    from paramserver.serving.predictors import Maker
    from paramserver.serving.replica import Replica

DESCRIPTION = """\
Answer POST /predict from the newest version of some weights: those that a trainer publishes, or of a model that trains
on the servers. A new version takes over between two requests. Prints one line `ready name=... version=... epoch=...
address=...` when it answers; logs go to standard error."""
EPILOG = """\
example, with my_model.py beside it, which has `def predict(weights, inputs)`:
  paramserver serve policy --module my_model:predict --servers 127.0.0.1:7101
  curl --noproxy '*' -d '[[1, 2, 3]]' http://127.0.0.1:8000/predict

what `paramserver worker` trains, on images as they are in its data:
  paramserver serve digits --data digits --servers 127.0.0.1:7101
"""


def _module(text: str) -> str:
    module, colon, name = text.partition(":")
    if not colon or not name.isidentifier() or not all(part.isidentifier() for part in module.split(".")):
        raise ValueError("expected module:name, such as my_model:predict")
    return text


FLAGS = (
    Flag(
        "NAME", "of what is published, or of a model that is trained", flags.name_value, metavar="NAME", required=True
    ),
    flags.SERVERS,
    Flag(
        "--module",
        "what answers: a function of weights and inputs, or a class that is made from weights and called with inputs",
        _module,
        metavar="MODULE:NAME",
    ),
    Flag(
        "--data",
        "for a network that `paramserver worker` trains: its data, digits or a folder",
        flags.path,
        metavar="digits|DIR",
    ),
    Flag("--classes", "with --data: classes of the data", flags.integer(2, 256), 10, "N"),
    Flag("--listen", "address to bind for HTTP", flags.endpoint, "127.0.0.1:8000", "HOST:PORT"),
    Flag("--allow-remote", "bind an address that is not loopback, where whoever reaches it gets answers"),
    Flag("--threads", "requests that are computed at a time", flags.integer(1, 256), 1, "N"),
    Flag(
        "--request-bytes-max", "larger requests are refused", flags.integer(1, 2**30), 8 << 20, "BYTES"
    ),
    Flag("--timeout", "seconds to look for servers at the start", flags.number(0.1, 86_400), 30.0, "SECONDS"),
)  # fmt: skip


def run(values: flags.Values, problems: list[str]) -> int:
    from paramserver.server.config import is_loopback, split_address

    if len({"module", "data"} & values.given) != 1 and not any(
        one.startswith(("--module", "--data")) for one in problems
    ):
        problems.append("expected --module MODULE:NAME, or --data for a network that `paramserver worker` trains")
    address = values["listen"]
    host = split_address(address)
    if host is None or not (is_loopback(host[0]) or values["allow_remote"]):
        problems.append(
            f"--listen {address} is not loopback, and whoever reaches it gets answers; --allow-remote binds it"
        )
    flags.raise_problems(problems, "serve")
    if values["data"] is not None:
        blas.one_thread()

    from paramserver.consensus.descriptors import raise_limit
    from paramserver.logs import log_to_stderr
    from paramserver.serving.replica import CannotUse
    from paramserver.serving.service import Service

    log_to_stderr()
    raise_limit()  # the usual 1,024 are less than its connections
    make = _maker(values)
    try:
        service = Service(
            values["NAME"],
            make,
            address,
            threads=values["threads"],
            request_bytes_max=values["request_bytes_max"],
        )
    except OSError as error:
        hint = "stop what listens there, or name another one"
        raise CommandError(f"cannot bind {address}: {error.strerror or error}", hint, code=codes.USAGE) from None

    def ready(replica: Replica) -> None:
        name = escape(values["NAME"])
        print(f"ready name={name} version={replica.version} epoch={replica.epoch} address={address}", flush=True)

    with connected(values) as client:
        say_if_missing(client, values["NAME"])
        try:
            asyncio.run(service.run(client, ready))
        except CannotUse as error:
            hint = "the log says where it failed; is this the right name, and the right module or data?"
            raise CommandError(escape(error, SENTENCE_MAX), hint) from None
    return codes.OK


def _maker(values: flags.Values) -> Maker:
    if values["module"] is not None:
        from paramserver.serving.predictors import NoPredictor, from_module

        try:
            return from_module(values["module"])
        except NoPredictor as error:
            if error.__cause__ is not None:
                logging.getLogger(__name__).error("importing %s", values["module"], exc_info=error.__cause__)
            raise CommandError(escape(error, SENTENCE_MAX), "nothing was started", code=codes.USAGE) from None
    from paramserver.serving.bundled import Bundled
    from paramserver.worker.errors import InvalidArgument

    try:
        return Bundled(values["data"], values["classes"])
    except InvalidArgument as error:
        raise CommandError(error.cause, error.hint, code=codes.USAGE) from None
