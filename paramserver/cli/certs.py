"""`paramserver certs create`: a CA, and certificates for nodes and clients.

Owns how they are asked for. Must not import anything heavy before `run`.
"""

from __future__ import annotations

import re
import sys
from ipaddress import ip_address
from pathlib import Path

from paramserver.cli import codes, flags, paths
from paramserver.cli.flags import Flag
from paramserver.cli.text import escape

DESCRIPTION = """\
Make a CA, a certificate for each node, and one for clients. In a folder that has a CA already, make the certificates
again, valid from now; servers take up changed files within seconds.

Before the CA ends, --new-ca makes another one, and all certificates again. Copy the new files over the old ones,
machine by machine and in any order: old and new ones accept each other. When all have them, --drop-old-ca ends the
trust in the old CA: copy the files once more."""
EPILOG = """\
example:
  paramserver certs create certs --hosts ps-1,ps-2,ps-3
  paramserver server --tls-ca certs/ca.crt --tls-cert certs/ps-1.crt --tls-key certs/ps-1.key ...
  export PARAMSERVER_TLS_CA=certs/ca.crt PARAMSERVER_TLS_CERT=certs/client.crt PARAMSERVER_TLS_KEY=certs/client.key
"""
_LABEL = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_NAME = re.compile(rf"{_LABEL}(\.{_LABEL})*")
NAME_CHARACTERS_MAX = 240
"""A file is called like the host."""
TAKEN = ("ca", "client", "ca.bridge")


def hosts(text: str) -> tuple[str, ...]:
    found = [one.strip() for one in text.split(",") if one.strip()]
    for host in found:
        if host in TAKEN:
            raise ValueError(f"a host cannot be called {host}: that is the name of another certificate here")
        try:
            ip_address(host)
        except ValueError:
            if len(host) > NAME_CHARACTERS_MAX or not _NAME.fullmatch(host):
                raise ValueError(
                    f"expected names or addresses of hosts without ports, such as ps-1,10.0.0.2, got '{escape(host)}'"
                ) from None
    if not found:
        raise ValueError("expected names or addresses of hosts, such as ps-1,10.0.0.2")
    return tuple(dict.fromkeys(found))


FLAGS = (
    Flag("DIR", "where they are written; made when missing", flags.path, required=True),
    Flag("--hosts", "the nodes' hosts as in --members, without ports", hosts, metavar="HOST,...", required=True),
    Flag("--also", "names that stand for all of them, such as a load balancer's [none]", hosts, metavar="HOST,..."),
    Flag("--days", "how long certificates are valid; the CA is for ten years", flags.integer(1, 3650), 365, "DAYS"),
    Flag("--new-ca", "replace the CA; those before stay trusted"),
    Flag("--drop-old-ca", "trust only the newest CA, once every machine has files of it"),
)


def run(values: flags.Values, problems: list[str]) -> int:
    if values["DIR"]:
        problems += paths.no_folder(Path(values["DIR"]), "DIR")
    flags.raise_problems(problems, "certs create")
    from paramserver.admin import certificates

    try:
        made = certificates.create(
            Path(values["DIR"]),
            values["hosts"],
            days=values["days"],
            also=values["also"] or (),
            new_ca=values["new_ca"],
            drop_old_ca=values["drop_old_ca"],
        )
        end = certificates.ends(Path(values["DIR"]))
        left_out = certificates.left_out(Path(values["DIR"]))
    except ValueError as error:
        raise codes.CommandError(
            f"{values['DIR']} holds a CA or a key that cannot be used: {error}",
            "put the ca.key back that made its ca.crt, or name an empty folder",
        ) from None
    for path in made:
        print(path)
    if left_out:
        names = ",".join(map(escape, left_out))
        text = f"! of an old CA, which ends with --drop-old-ca: {names}. Name them in --hosts, too, or remove the files"
        print(text, file=sys.stderr)
    if certificates.near(end):
        text = f"! the CA ends at {end:%Y-%m-%d}, and its certificates with it: make a new one with --new-ca"
        print(text, file=sys.stderr)
    print("keep ca.key where no server can read it: whoever has it is every node", flush=True)
    return codes.OK
