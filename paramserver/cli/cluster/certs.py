"""Implements `paramserver certs create`, which creates a CA and certificates for nodes and clients.

`paramserver.admin.certificates` does the work. It is imported inside `run`, so that the command starts quickly.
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
Create a CA, a certificate per node, and a client certificate for mutual TLS (mTLS). If the directory already contains
a CA, renew the certificates. Running servers and clients load changed files within seconds.

To rotate the CA, run with --new-ca and copy the files to all machines in any order: old and new certificates accept
each other. Then run with --drop-old-ca and copy the files again."""
EPILOG = """\
example:
  paramserver certs create certs --hosts ps-1,ps-2,ps-3
  paramserver server --tls-ca certs/ca.crt --tls-cert certs/ps-1.crt --tls-key certs/ps-1.key ...
  export PARAMSERVER_TLS_CA=certs/ca.crt PARAMSERVER_TLS_CERT=certs/client.crt PARAMSERVER_TLS_KEY=certs/client.key
"""
_LABEL = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_NAME = re.compile(rf"{_LABEL}(\.{_LABEL})*")
NAME_CHARACTERS_MAX = 240
"""The length limit for a host name, which is also used as the name of the host's certificate file."""
TAKEN = ("ca", "client", "ca.bridge")


def hosts(text: str) -> tuple[str, ...]:
    found = [one.strip() for one in text.split(",") if one.strip()]
    for host in found:
        if host in TAKEN:
            raise ValueError(f"a host cannot be called {host}, because another certificate file has that name")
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
    Flag("DIR", "output directory; created if missing", flags.path, required=True),
    Flag("--hosts", "the nodes' hosts as in --members, without ports", hosts, metavar="HOST,...", required=True),
    Flag(
        "--also", "shared names of all nodes, such as a load balancer [none]", hosts, metavar="HOST,...", repeats=True
    ),
    Flag("--days", "validity of the certificates; the CA is valid for ten years", flags.integer(1, 3650), 365, "DAYS"),
    Flag("--new-ca", "create a new CA; previous CAs stay trusted"),
    Flag("--drop-old-ca", "trust only the newest CA; use this after every machine has the new files"),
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
            f"{values['DIR']} contains a CA or key that cannot be used: {error}",
            "restore the ca.key that belongs to its ca.crt, or choose an empty directory",
        ) from None
    for path in made:
        print(path)
    if left_out:
        names = ",".join(map(escape, left_out))
        text = f"! issued by an old CA: {names}. Add these to --hosts before --drop-old-ca, or delete their files"
        print(text, file=sys.stderr)
    if certificates.near(end):
        text = f"! the CA and all its certificates expire on {end:%Y-%m-%d}: rotate it with --new-ca"
        print(text, file=sys.stderr)
    print("keep ca.key off the servers: its holder can impersonate any node", flush=True)
    return codes.OK
