"""CA rotation: machines with old and new certificates accept each other, in any order of rollout."""

from __future__ import annotations

import shutil
from datetime import UTC, datetime, timedelta
from itertools import product
from pathlib import Path

import pytest
from cryptography import x509

from paramserver.admin import certificates
from paramserver.cli import main
from paramserver.net.tls import BadCertificates, Certificates, Tls, certificates_of
from paramserver.server.security import expiry
from tests.unit.consensus.transport.new_ca_helpers import HOST, handshake_succeeds


@pytest.fixture(scope="module")
def directories(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Certificate directories from before the rotation ("old"), during it ("new") and after the old CA is dropped
    ("alone").
    """
    root = tmp_path_factory.mktemp("certificates")
    certificates.create(root / "old", [HOST], days=30)
    shutil.copytree(root / "old", root / "new")
    certificates.create(root / "new", [HOST], days=30, new_ca=True)
    shutil.copytree(root / "new", root / "alone")
    certificates.create(root / "alone", [HOST], days=30, drop_old_ca=True)
    return {name: root / name for name in ("old", "new", "alone")}


def files(ca_directory: Path, certificate_directory: Path, name: str) -> Tls:
    """Combine the CA file from `ca_directory` with the certificate and key from `certificate_directory`."""
    return Tls(ca_directory / "ca.crt", certificate_directory / f"{name}.crt", certificate_directory / f"{name}.key")


def test_machines_with_files_of_either_ca_accept_each_other(directories: dict[str, Path]) -> None:
    """Handshakes succeed even on a machine that has received only the new CA file or only the new certificate."""
    old, new = directories["old"], directories["new"]
    for ca_directory, certificate_directory in product((old, new), repeat=2):
        # Loading the files validates them with an in-memory handshake.
        Certificates(files(ca_directory, certificate_directory, HOST))
        assert handshake_succeeds(files(ca_directory, certificate_directory, HOST), files(old, old, "client"))
        assert handshake_succeeds(files(old, old, HOST), files(ca_directory, certificate_directory, "client"))
        assert handshake_succeeds(files(ca_directory, certificate_directory, HOST), files(new, new, "client"))


def test_the_old_ca_is_trusted_until_it_is_dropped(directories: dict[str, Path]) -> None:
    old, new, alone = directories["old"], directories["new"], directories["alone"]
    assert handshake_succeeds(files(alone, alone, HOST), files(new, new, "client"))
    assert not handshake_succeeds(files(alone, alone, HOST), files(old, old, "client"))
    with pytest.raises(BadCertificates, match="untrusted CA"):
        Certificates(files(alone, old, HOST))


def test_certificates_issued_during_rotation_work_with_old_servers(
    directories: dict[str, Path], tmp_path: Path
) -> None:
    """After a host is added, the client certificate still works with an old server. A leftover `ca.key.next` does
    not change the CA key.
    """
    directory = Path(shutil.copytree(directories["new"], tmp_path / "more"))
    certificates.create(directory, ["::1"], days=1)
    assert handshake_succeeds(
        files(directories["old"], directories["old"], HOST), files(directory, directory, "client")
    )
    (directory / "ca.key.next").write_bytes((directories["alone"] / "ca.key").read_bytes())
    before = (directory / "ca.key").read_bytes()
    certificates.create(directory, ["::1"], days=1)
    assert (directory / "ca.key").read_bytes() == before, "an unfinished rotation must not change the key"


def test_second_rotation_stays_compatible_with_both_earlier_cas(directories: dict[str, Path], tmp_path: Path) -> None:
    """An operator runs the rotation twice. The newest files work with both earlier sets until the old CAs are
    dropped.
    """
    old, new = directories["old"], directories["new"]
    rotated_twice = Path(shutil.copytree(new, tmp_path / "again"))
    certificates.create(rotated_twice, [HOST], days=30, new_ca=True)
    for before in (old, new):
        assert handshake_succeeds(files(before, before, HOST), files(rotated_twice, rotated_twice, "client"))
        assert handshake_succeeds(files(rotated_twice, rotated_twice, HOST), files(before, before, "client"))
        Certificates(files(before, rotated_twice, HOST))
    # Use a separate directory, because loaded files are rechecked only once per second.
    alone = Path(shutil.copytree(rotated_twice, tmp_path / "alone"))
    certificates.create(alone, [HOST], days=30, drop_old_ca=True)
    assert not handshake_succeeds(files(alone, alone, HOST), files(new, new, "client"))


def test_rotation_warns_about_omitted_host(
    directories: dict[str, Path], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = shutil.copytree(directories["old"], tmp_path / "fewer")
    for hosts, warns in (("::1", True), (f"::1,{HOST}", False)):
        assert main(["certs", "create", str(directory), "--hosts", hosts, "--new-ca"]) == 0
        assert (f"issued by an old CA: {HOST}." in capsys.readouterr().err) is warns


def test_ca_expiry_alarm_starts_one_year_ahead(directories: dict[str, Path]) -> None:
    """A new CA is valid for about ten years. The alarm is off 400 days before it expires, and on 360 days before."""
    loaded = certificates_of(files(directories["new"], directories["new"], HOST))
    end = x509.load_pem_x509_certificate((directories["new"] / "ca.crt").read_bytes()).not_valid_after_utc
    assert end - datetime.now(UTC) > timedelta(days=3600)
    for days, expected in ((400, False), (360, True)):
        now_s = (end - timedelta(days=days)).timestamp()
        assert any("the CA in" in line for line in expiry.alarms(loaded, lambda at=now_s: at)) is expected
