"""Calls a server as another user of this machine."""

import os
import subprocess
import sys

import pytest

from paramserver.wire.methods import Method

OTHER_USER = 65534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="acting as another user needs root")

_CALL = """
import os, sys, grpc
from paramserver.net.channels import open_channel
os.setuid(int(sys.argv[1]))
with open_channel(sys.argv[2]) as channel:
    call = channel.stream_stream(sys.argv[3])(iter([b""]))
    try:
        list(call)
    except grpc.RpcError:
        pass
    print(call.code().name, call.details())
"""


def call_as_other_user(address: str, method: Method) -> str:
    """Send an empty request, and return the name and the details of the status."""
    command = [sys.executable, "-c", _CALL, str(OTHER_USER), address, method.path]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
