"""The advice for an address that a server cannot bind."""

import errno
import os

from paramserver.server.start_errors import cannot_bind


def test_only_a_port_in_use_is_blamed_on_another_process():
    for code, advice in ((errno.EADDRINUSE, "stop the process"), (errno.EADDRNOTAVAIL, "Service")):
        text = str(cannot_bind("train-0:7101", os.strerror(code)))
        assert [one for one in ("stop the process", "Service") if one in text] == [advice]
