"""Reports the server's state to the service manager that started it (systemd's `Type=notify`).

Nothing happens if there is no service manager, or if it is not listening.
"""

from __future__ import annotations

import os
import socket


def tell(*lines: str) -> None:
    """Send sd_notify(3) lines, such as READY=1 or STATUS=..."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address.startswith(("/", "@")):
        return
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as to:
            to.setblocking(False)
            to.sendto("\n".join(lines).encode(), address.replace("@", "\0", 1))
    except OSError:
        pass  # The server continues. The service manager will report its own timeout.
