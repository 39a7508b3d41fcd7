import pytest

from paramserver.server.shard.machine import hashing


@pytest.fixture(autouse=True)
def hashes_every_version(request, monkeypatch):
    """Give every version a digest, so that a test can compare the states of two replicas after any step."""
    if "scheduled_hashing" not in request.fixturenames:
        monkeypatch.setattr(hashing, "HASHED_EVERY", 1)


@pytest.fixture
def scheduled_hashing():
    """Hash only the versions that a real server hashes."""
