"""Servers with `--join-cluster` share one certificate, and no other certificate can join."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.admin import certificates
from paramserver.cli import codes
from paramserver.net.tls import Tls
from tests.process.joining_helpers import PATIENT_S, Joiners, Server, joiners
from tests.process.tls_helpers import CLIENT, files, flags

NAME = "shared.test"
"""No process resolves this name. It is only compared with the certificate."""


@dataclass(frozen=True)
class Secured:
    fleet: Joiners
    founder: Server
    certs: Path


def named(shown: Tls, name: str = NAME) -> list[str]:
    return [*flags(shown), f"--tls-server-name={name}"]


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    directory = tmp_path_factory.mktemp("joining")
    certs = directory / "certs"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(certificates, "LOOPBACK", ())  # The certificate then covers no address of this machine.
        certificates.create(certs, [NAME], days=2)
        certificates.create(certs / "other", [NAME], days=2)
    with joiners(directory, named(files(certs, CLIENT))) as fleet:
        (founder,) = fleet.founded(1, *named(files(certs, NAME)))
        yield Secured(fleet, founder, certs)


@pytest.mark.parametrize(
    ("case", "error"),
    [
        ("another CA", "was issued by an untrusted CA"),
        ("a client's certificate", "it is a client certificate"),
        ("another name", "is not valid for"),
        ("no certificate", "uses TLS, but this process has no certificates"),
    ],
)
def test_a_wrong_certificate_is_named_and_changes_nothing(secured: Secured, case: str, error: str) -> None:
    fleet, certs, address = secured.fleet, secured.certs, secured.founder.address
    wrong = {
        "another CA": named(files(certs / "other", NAME)),
        "a client's certificate": named(files(certs, CLIENT)),
        "another name": named(files(certs, NAME), "wrong.test"),
        "no certificate": [],
    }
    before = fleet.nodes(address).keys()
    rejected = fleet.start(address, *wrong[case])
    assert rejected.process.wait(PATIENT_S) == codes.USAGE
    assert error in rejected.process.output()
    assert (rejected.is_untouched(), fleet.nodes(address).keys()) == (True, before)


def test_a_server_with_a_wildcard_joins_with_the_shared_certificate(secured: Secured) -> None:
    """It records the address of its route to the cluster. A worker then connects through it with the shared name."""
    fleet, address = secured.fleet, secured.fleet.address()
    wildcard = address.replace("127.0.0.1", "0.0.0.0")
    joined = fleet.start(secured.founder.address, *named(files(secured.certs, NAME)), address=address, listen=wildcard)
    assert joined.number() == fleet.nodes(secured.founder.address)[address]["node"]
    tls, ones = replace(files(secured.certs, CLIENT), server_name=NAME), {"w": np.ones(10, np.float32)}
    with paramserver.connect(address, tls=tls, timeout=PATIENT_S) as client:
        model = client.model("m", optimizer=paramserver.sgd(1), rank=0, initial=ones)
        assert not model.push_pull(ones).result()["w"].any()
