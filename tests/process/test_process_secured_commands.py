"""Runs every command that takes --servers against a cluster with mutual TLS and access tokens."""

import os
import re
from importlib.util import find_spec
from unittest.mock import patch

import numpy as np
import pytest

import paramserver
from paramserver.cli import entry
from paramserver.lab.cluster import PARAMSERVER, ReservedPorts
from paramserver.net.tls import ACCESS_TOKEN
from tests.process.tls_helpers import CLIENT, environment, files, flags
from tests.process.tokens_helpers import ZEROS, admin, cluster, folder, made  # noqa: F401
from tools import surface

COMMANDS = [name for name, known in surface.commands().items() if any(flag.name == "--servers" for flag in known)]
ARGUMENTS = {
    "worker": "--steps 1 --data {shared}/images.npz --session {own}/session",
    "launch": "-n 1 --max-restarts 0 -- {paramserver} model list",
    "bench": "--workloads updates --clients 1 --seconds 0.1",
    "rebalance": "--dry-run",
    "node add": "4={joining} --dry-run",
    "node remove": "3",
    "node replace": "3 4={joining} --dry-run",
    "node drain": "3 --leaders-only --dry-run",
    "group show": "1",
    "group transfer": "1 --to 2 --dry-run",
    "group move": "1 --from 3 --to 9",
    "group cancel": "1",
    "token create": "--role reader",
    "token revoke": "{token}",
    "model show": "dense",
    "model rounds": "rounds",
    "model versions": "dense",
    "model rollback": "dense@1",
    "model save": "dense {own}/saved.npz",
    "model export": "dense {own}/exported.safetensors",
    "model load": "{shared}/dense.npz --name loaded",
    "model grow": "rows --max-rows ids=200",
    "model divide": "rows",
    "model delete": "unwanted --yes",
    "table read": "rows ids --keys 1",
    "table write": "rows ids --keys 1 --rows 1,2",
    "table delete": "rows ids --keys 2",
    "table save": "rows ids {own}/ids.parquet",
    "weights publish": "{shared}/weights.npz --name another",
    "weights follow": "policy --count 1",
    "weights mirror": "policy {own}/mirror --count 1",
    "weights rollback": "policy --to 1",
    "serve": "policy --module operator:getitem --listen {listen}",
    "predict": "dense {shared}/images.npz",
    "backup create": "{own}/backup",
    "backup restore": "{shared}/backup",
    "lock": "nightly -- true",
}
"""The arguments that a command needs besides those of the connection."""
REJECTED = {
    "node remove": "node 3 holds replicas",
    "group move": "node 9 does not exist",
    "group cancel": "no replica of group 1 is being moved",
    "model versions": "'dense' is not a run",
    "model rollback": "'dense' is not a run",
    "predict": "the weights have no model card",
    "backup restore": "already has access tokens",
    **({} if find_spec("pyarrow") else {"table save": "pyarrow is not installed"}),
}
"""Commands that cannot finish here, with an error that comes only after the servers have accepted the token."""
OWN_PROCESS = ("worker", "launch", "serve", "lock", "weights follow", "weights mirror")


@pytest.fixture(scope="module")
def places(cluster, tmp_path_factory):  # noqa: F811
    """Creates what the commands work on, and returns the values of the placeholders in `ARGUMENTS`."""
    shared, sgd = tmp_path_factory.mktemp("shared"), paramserver.sgd(1.0)
    np.savez(shared / "images.npz", x=np.arange(160).reshape(10, 4, 4), y=np.arange(10))
    np.savez(shared / "weights.npz", **ZEROS)
    with paramserver.connect(cluster.endpoints) as client:
        client.model("dense", ZEROS, optimizer=sgd, initial=ZEROS).save(shared / "dense.npz")
        assert run(cluster, "backup create", [str(shared / "backup")], {}) == 0
        client.model("unwanted", ZEROS, optimizer=sgd, initial=ZEROS)
        client.model("rounds", ZEROS, optimizer=sgd, initial=ZEROS, mode=paramserver.rounds())
        client.model("rows", tables={"ids": paramserver.table(2, sgd, max_rows=100)})
    for version in "12":
        words = [str(shared / "weights.npz"), "--name", "policy", "--version", version]
        assert run(cluster, "weights publish", words, {}) == 0
    ports = ReservedPorts(1)
    yield {
        "shared": shared,
        "joining": cluster.join(4),
        "token": admin(cluster).create_token("reader")[0].split("_")[1],
        "listen": f"{ports.host}:{ports.numbers[0]}",
        "paramserver": " ".join(PARAMSERVER),
    }
    ports.close()


def run(servers, command, arguments, variables):
    """Run a command and return its exit code. `serve` is stopped once it is ready."""
    words = [*command.split(), "--servers", ",".join(servers.addresses[node] for node in (1, 2, 3)), *arguments]
    if command not in OWN_PROCESS:
        with patch.dict(os.environ, variables):
            return entry.run(words)
    child = servers.start_child(f"command {len(servers.children)}", [*PARAMSERVER, *words], variables)
    servers.wait_for(lambda: not child.running or "ready name=" in child.output(), command, 100)
    code = child.terminate() if child.running else child.code
    print(child.output())
    return code


@pytest.mark.parametrize("command", COMMANDS)
def test_command_uses_certificates_and_token(command, cluster, folder, places, tmp_path, capsys):  # noqa: F811
    """With the TLS flags, the command gets as far as the token check. With the variables and a token, it works."""
    arguments = ARGUMENTS.get(command, "").format(own=tmp_path, **places).split()
    anonymous = environment(None) | {ACCESS_TOKEN: ""}
    code = run(cluster, command, [*flags(files(folder, CLIENT)), *arguments], anonymous)
    output = "".join(capsys.readouterr())
    assert code != 0, output
    assert re.search(r"access token\b", output), output

    code = run(cluster, command, arguments, {})
    output = "".join(capsys.readouterr())
    assert (code != 0) == (command in REJECTED), output
    assert REJECTED.get(command, "") in output


def test_bench_creates_no_model_that_its_token_cannot_delete(cluster, folder, capsys):  # noqa: F811
    worker = made(cluster, folder, "worker").access_token
    assert run(cluster, "bench", [], {ACCESS_TOKEN: worker}) == 3
    assert "lacks the admin role" in capsys.readouterr().err
    with paramserver.connect(cluster.endpoints) as client:
        assert not [one.name for one in client.models() if one.name.startswith("bench-")]


def test_no_listed_command_has_lost_its_servers():
    assert set(ARGUMENTS) <= set(COMMANDS)
