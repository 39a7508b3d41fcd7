"""Implements `paramserver token create|list|revoke`, which manage access tokens.

A token's secret is printed only once, when it is created. The secret goes to standard output and all messages go to
standard error, so that scripts can capture it.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable
from dataclasses import asdict
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from paramserver.cli import codes, flags
from paramserver.cli.changes import LOOKING, Verb, admin_of, command_error
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag
from paramserver.cli.text import escape, listing

if TYPE_CHECKING:
    from paramserver.admin.requests import Admin, TokenList

SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
LIFE_S_MAX = 3650 * 86_400


def life(text: str) -> int:
    """Parse a duration such as `30d` or `45m`, and return it in seconds."""
    found = re.fullmatch(r"([0-9]{1,9})([smhd])", text)
    life_s = int(found[1]) * SECONDS[found[2]] if found else 0
    if not 0 < life_s <= LIFE_S_MAX:
        raise ValueError("expected a duration of at most ten years, such as 30d, 12h, 45m or 90s")
    return life_s


def _asked[T](values: flags.Values, question: Callable[[Admin], T]) -> T:
    from paramserver.admin.requests import AdminError

    try:
        return question(admin_of(values))
    except AdminError as error:
        raise command_error(error) from None


def _create(values: flags.Values) -> int:
    made, known = _asked(
        values, lambda admin: admin.create_token(values["role"], values["model"] or "", values["ttl"] or 0)
    )
    _tell_behind(known)
    if values["json"]:
        print(json.dumps({"token": made, "behind": known.behind}))
        return codes.OK
    print("this token is shown only once; clients set it as PARAMSERVER_ACCESS_TOKEN", file=sys.stderr)
    print(made)
    return codes.OK


def _list(values: flags.Values) -> int:
    known = _asked(values, lambda admin: admin.tokens()).tokens
    if values["json"]:
        print(json.dumps({"tokens": [asdict(token) for token in known]}))
        return codes.OK
    rows = [
        (token.token, token.role, escape(token.models or "all"), _date(token.ends_s) if token.ends_s else "never")
        for token in known
    ]
    print("\n".join(listing(("token", "role", "models", "expires"), rows)))
    return codes.OK


def _revoke(values: flags.Values) -> int:
    token = values["TOKEN"]
    if all(one.token != token for one in _asked(values, lambda admin: admin.tokens()).tokens):
        raise CommandError(f"no token {escape(token)}", "paramserver token list shows the token ids", code=codes.USAGE)
    known = _asked(values, lambda admin: admin.revoke_token(token))
    _tell_behind(known)
    if values["json"]:
        print(json.dumps({"revoked": token, "behind": known.behind}))
    elif not known.tokens:
        print("revoked the last token: every client certificate now has full access", file=sys.stderr)
    return codes.OK


def _tell_behind(known: TokenList) -> None:
    if known.behind:
        nodes = ", ".join(map(str, known.behind))
        print(f"! nodes {nodes} have not confirmed the change; they apply it when they reconnect", file=sys.stderr)


def _date(unix_s: int) -> str:
    return datetime.fromtimestamp(unix_s, UTC).strftime("%Y-%m-%d %H:%M UTC")


def token_id(text: str) -> str:
    """Return the token's id, given either the id or the complete token (`pst_ID_...`)."""
    return flags.text_value(text.split("_")[1] if text.startswith("pst_") else text)


CREATE = Verb(
    "Create an access token. It is printed only once, because the servers store only its hash.",
    "example:\n  paramserver token create --role worker --model 'run1*' --ttl 30d --servers ps-1:7101\n",
    (
        Flag("--role", "reader, worker or admin", flags.choice("reader", "worker", "admin"), required=True),
        Flag("--model", "limit a reader or worker to matching models [all]", flags.name_value, metavar="PATTERN"),
        Flag("--ttl", "time until the token expires [never]", life, metavar="30d"),
        *LOOKING,
    ),
    "token create",
    _create,
)
LIST = Verb(
    "List the cluster's access tokens, without their secrets.",
    "example:\n  paramserver token list --servers ps-1:7101\n",
    LOOKING,
    "token list",
    _list,
)
REVOKE = Verb(
    "Revoke a token on all servers, and end the calls that use it.",
    "example:\n  paramserver token revoke 3f2a9c01 --servers ps-1:7101\n",
    (Flag("TOKEN", "the token id that token list shows", token_id, required=True), *LOOKING),
    "token revoke",
    _revoke,
)
