"""A CA is replaced while machines have old files and new ones: all accept each other, whatever comes first."""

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
    """The files before, those of a new CA, and those that trust it alone."""
    made = tmp_path_factory.mktemp("certificates")
    certificates.create(made / "old", [HOST], days=30)
    shutil.copytree(made / "old", made / "new")
    certificates.create(made / "new", [HOST], days=30, new_ca=True)
    shutil.copytree(made / "new", made / "alone")
    certificates.create(made / "alone", [HOST], days=30, drop_old_ca=True)
    return {name: made / name for name in ("old", "new", "alone")}


def files(trusts: Path, shows: Path, name: str) -> Tls:
    return Tls(trusts / "ca.crt", shows / f"{name}.crt", shows / f"{name}.key")


def test_machines_with_files_of_either_ca_accept_each_other(folders: dict[str, Path]) -> None:
    """Also where a machine has but some of its new files yet."""
    old, new = folders["old"], folders["new"]
    for trusts, shows in product((old, new), repeat=2):
        # Where files are read, a handshake is made with them in memory.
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


def test_a_host_that_is_added_has_files_of_the_new_ca(folders: dict[str, Path], tmp_path: Path) -> None:
    folder = Path(shutil.copytree(folders["new"], tmp_path / "more"))
    certificates.create(folder, ["::1"], days=1)
    assert greeted(files(folders["old"], folders["old"], HOST), files(folder, folder, "client"))
    (folder / "ca.key.next").write_bytes((folders["alone"] / "ca.key").read_bytes())
    before = (folder / "ca.key").read_bytes()
    certificates.create(folder, ["::1"], days=1)
    assert (folder / "ca.key").read_bytes() == before, "a CA that was begun and not finished changes nothing"


def test_a_ca_that_is_made_twice_leaves_nobody_out(folders: dict[str, Path], tmp_path: Path) -> None:
    """Somebody forgot a host, and ran the whole command again. Some machines have files of the first time."""
    old, new = folders["old"], folders["new"]
    again = Path(shutil.copytree(new, tmp_path / "again"))
    certificates.create(again, [HOST], days=30, new_ca=True)
    for before in (old, new):
        assert greeted(files(before, before, HOST), files(again, again, "client"))
        assert greeted(files(again, again, HOST), files(before, before, "client"))
        Certificates(files(before, again, HOST))
    # In a folder of its own, because who has read files looks at them again after a second.
    alone = Path(shutil.copytree(again, tmp_path / "alone"))
    certificates.create(alone, [HOST], days=30, drop_old_ca=True)
    assert not greeted(files(alone, alone, HOST), files(new, new, "client"))


def test_a_host_that_a_new_ca_leaves_out_is_named(
    folders: dict[str, Path], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = shutil.copytree(folders["old"], tmp_path / "fewer")
    for hosts, named in (("::1", True), (f"::1,{HOST}", False)):
        assert main(["certs", "create", str(folder), "--hosts", hosts, "--new-ca"]) == 0
        assert (f"issued by an old CA: {HOST}." in capsys.readouterr().err) is named


def test_the_end_of_the_ca_is_told_a_year_before(folders: dict[str, Path]) -> None:
    shown = certificates_of(files(folders["new"], folders["new"], HOST))
    end = x509.load_pem_x509_certificate((folders["new"] / "ca.crt").read_bytes()).not_valid_after_utc
    assert end - datetime.now(UTC) > timedelta(days=3600)
    for days, told in ((400, False), (360, True)):
        now_s = (end - timedelta(days=days)).timestamp()
        assert any("the CA in" in line for line in expiry.alarms(shown, lambda at=now_s: at)) is told
