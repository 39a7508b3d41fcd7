"""A real S3 server on loopback: MinIO, from PATH or from conda-forge."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import subprocess
from http.client import HTTPConnection
from pathlib import Path

import pytest

from paramserver.lab.cluster import wait_for
from paramserver.processes.ports import ReservedPorts

PREFIX = Path(__file__).parents[3] / ".venv-minio"
KEY, SECRET = "tester", "a-secret-that-no-log-may-show"


def program():
    if found := shutil.which("minio"):
        return found
    with open(__file__) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        installer = next(filter(None, map(shutil.which, ("micromamba", "mamba", "conda"))), None)
        if installer and not (PREFIX / "bin" / "minio").exists():
            subprocess.run([installer, "create", "-qy", "-p", PREFIX, "-c", "conda-forge", "minio-server"], check=False)
    if not (PREFIX / "bin" / "minio").exists():
        pytest.skip("minio is not on PATH, and micromamba or conda could not install minio-server")
    return str(PREFIX / "bin" / "minio")


class S3:
    def __init__(self, directory, port):
        self._directory, self._port, self._process = directory, port, None
        (directory / "bucket").mkdir(parents=True)
        self.environment = {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
            "FSSPEC_S3_ENDPOINT_URL": f"http://127.0.0.1:{port}",
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_MAX_ATTEMPTS": "1",
            "NO_PROXY": "127.0.0.1",
            "no_proxy": "127.0.0.1",
        }

    def start(self):
        settings = {"ROOT_USER": KEY, "ROOT_PASSWORD": SECRET, "UPDATE": "off", "BROWSER": "off"}
        command = [program(), "server", "--quiet", "--address", f"127.0.0.1:{self._port}"]
        command += ["--certs-dir", self._directory.with_name("certs"), self._directory]
        self._process = subprocess.Popen(command, env=os.environ | {f"MINIO_{k}": one for k, one in settings.items()})
        wait_for(self._ready, "MinIO", 100)

    def _ready(self):
        assert self._process.poll() is None, "MinIO has exited"
        with contextlib.suppress(OSError), contextlib.closing(HTTPConnection("127.0.0.1", self._port)) as connection:
            connection.request("GET", "/minio/health/cluster")
            return connection.getresponse().status == 200
        return False

    def kill(self):
        if self._process is not None:
            self._process.kill()
            self._process.wait()


@pytest.fixture
def s3(tmp_path, monkeypatch):
    import s3fs

    with ReservedPorts(1) as ports:
        server = S3(tmp_path / "s3", ports.numbers[0])
        for key, value in server.environment.items():
            monkeypatch.setenv(key, value)
        monkeypatch.setattr(s3fs.S3FileSystem, "retries", 1)
        s3fs.S3FileSystem.clear_instance_cache()
        try:
            server.start()
            yield server
        finally:
            server.kill()
            s3fs.S3FileSystem.clear_instance_cache()
