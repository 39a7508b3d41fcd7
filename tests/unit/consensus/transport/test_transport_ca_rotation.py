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
from tests.unit.consensus.transport.new_ca_helpers import HOST, greeted


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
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


def files(trusts: Path, shows: Path, name: str) -> Tls:
    """Combine the CA file from `trusts` with the certificate and key from `shows`."""
    return Tls(trusts / "ca.crt", shows / f"{name}.crt", shows / f"{name}.key")


def test_machines_with_files_of_either_ca_accept_each_other(folders: dict[str, Path]) -> None:
    """Handshakes succeed even on a machine that has received only the new CA file or only the new certificate."""
    old, new = folders["old"], folders["new"]
    for trusts, shows in product((old, new), repeat=2):
        # Loading the files validates them with an in-memory handshake.
        Certificates(files(trusts, shows, HOST))
        assert greeted(files(trusts, shows, HOST), files(old, old, "client"))
        assert greeted(files(old, old, HOST), files(trusts, shows, "client"))
        assert greeted(files(trusts, shows, HOST), files(new, new, "client"))


def test_the_old_ca_is_trusted_until_it_is_dropped(folders: dict[str, Path]) -> None:
    old, new, alone = folders["old"], folders["new"], folders["alone"]
    assert greeted(files(alone, alone, HOST), files(new, new, "client"))
    assert not greeted(files(alone, alone, HOST), files(old, old, "client"))
    with pytest.raises(BadCertificates, match="untrusted CA"):
        Certificates(files(alone, old, HOST))


def test_certificates_issued_during_rotation_work_with_old_servers(folders: dict[str, Path], tmp_path: Path) -> None:
    """After a host is added, the client certificate still works with an old server. A leftover `ca.key.next` does
    not change the CA key.
    """
    folder = Path(shutil.copytree(folders["new"], tmp_path / "more"))
    certificates.create(folder, ["::1"], days=1)
    assert greeted(files(folders["old"], folders["old"], HOST), files(folder, folder, "client"))
    (folder / "ca.key.next").write_bytes((folders["alone"] / "ca.key").read_bytes())
    before = (folder / "ca.key").read_bytes()
    certificates.create(folder, ["::1"], days=1)
    assert (folder / "ca.key").read_bytes() == before, "an unfinished rotation must not change the key"


def test_second_rotation_stays_compatible_with_both_earlier_cas(folders: dict[str, Path], tmp_path: Path) -> None:
    """An operator runs the rotation twice. The newest files work with both earlier sets until the old CAs are
    dropped.
    """
    old, new = folders["old"], folders["new"]
    again = Path(shutil.copytree(new, tmp_path / "again"))
    certificates.create(again, [HOST], days=30, new_ca=True)
    for before in (old, new):
        assert greeted(files(before, before, HOST), files(again, again, "client"))
        assert greeted(files(again, again, HOST), files(before, before, "client"))
        Certificates(files(before, again, HOST))
    # Use a separate directory, because loaded files are rechecked only once per second.
    alone = Path(shutil.copytree(again, tmp_path / "alone"))
    certificates.create(alone, [HOST], days=30, drop_old_ca=True)
    assert not greeted(files(alone, alone, HOST), files(new, new, "client"))


def test_rotation_warns_about_omitted_host(
    folders: dict[str, Path], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = shutil.copytree(folders["old"], tmp_path / "fewer")
    for hosts, named in (("::1", True), (f"::1,{HOST}", False)):
        assert main(["certs", "create", str(folder), "--hosts", hosts, "--new-ca"]) == 0
        assert (f"issued by an old CA: {HOST}." in capsys.readouterr().err) is named


def test_ca_expiry_alarm_starts_one_year_ahead(folders: dict[str, Path]) -> None:
    """A new CA is valid for about ten years. The alarm is off 400 days before it expires, and on 360 days before."""
    loaded = certificates_of(files(folders["new"], folders["new"], HOST))
    end = x509.load_pem_x509_certificate((folders["new"] / "ca.crt").read_bytes()).not_valid_after_utc
    assert end - datetime.now(UTC) > timedelta(days=3600)
    for days, expected in ((400, False), (360, True)):
        now_s = (end - timedelta(days=days)).timestamp()
        assert any("the CA in" in line for line in expiry.alarms(loaded, lambda at=now_s: at)) is expected
