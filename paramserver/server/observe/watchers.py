"""Serves the monitoring page, the Prometheus metrics and the health probes at the `--metrics-listen` address.

All endpoints are read-only.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import re
import socket
import time
from collections.abc import Awaitable, Callable, Container
from importlib import resources

from paramserver.http import Answer, HttpServer, said
from paramserver.server.observe.disk_space import DiskSpace
from paramserver.server.observe.metrics import CONTENT_TYPE, Metrics
from paramserver.server.observe.picture import Picture
from paramserver.server.observe.readiness import Readiness
from paramserver.server.peers.groups import Groups
from paramserver.server.peers.unary_client import UnaryClient
from paramserver.v1 import paramserver_pb2 as pb

PAGE = "page.html"


class Watchers:
    """The HTTP server for monitoring.

    `names` holds the host names under which browsers may open the page. `admits` returns whether to serve a connection.

    Raises:
        OSError: The address cannot be bound.
    """

    def __init__(
        self,
        address: str,
        *,
        groups: Groups,
        unary: UnaryClient,
        status: Callable[[pb.StatusRequest], Awaitable[pb.NodeStatus]],
        readiness: Readiness,
        metrics: Metrics,
        disk: DiskSpace,
        names: Container[str],
        admits: Callable[[socket.socket], bool],
    ) -> None:
        self._metrics = metrics
        self._readiness = readiness
        self._disk = disk
        self._looking: asyncio.Task[None] | None = None
        self._picture = Picture(groups, unary, status, time.monotonic)
        page = resources.files(__package__).joinpath(PAGE).read_bytes()
        headers = {"Content-Security-Policy": policy(page)}
        self._page = Answer(page, content_type="text/html; charset=utf-8", headers=headers)
        self._server = HttpServer(
            {
                "/": self._overview_page,
                "/state": self._state,
                "/metrics": self._figures,
                "/healthz": self._lives,
                "/readyz": self._ready,
            },
            browsed=("/", "/state"),
            names=names,
            hint="use its IP address or a name listed in --members",
            admits=admits,
        )
        self._server.bind(address)

    async def start(self) -> None:
        await self._server.start()
        self._looking = asyncio.create_task(self._disk.run(), name="disk space")

    def close(self) -> None:
        self._server.close()
        if self._looking is not None:
            self._looking.cancel()

    async def _overview_page(self) -> Answer:
        return self._page

    async def _state(self) -> Answer:
        return Answer(json.dumps(await self._picture.now()).encode(), content_type="application/json")

    async def _figures(self) -> Answer:
        return Answer(await self._metrics.text(), content_type=CONTENT_TYPE)

    async def _lives(self) -> Answer:
        """Respond to the liveness probe. Any response proves that the event loop is running."""
        return said(200, "alive")

    async def _ready(self) -> Answer:
        problems = await self._readiness.problems()
        return said(503, "\n".join(problems)) if problems else said(200, "ready")


def policy(page: bytes) -> str:
    """Return the page's Content-Security-Policy.

    The policy allows only the page's own script and style, and allows requests only to this node. The page displays
    model names, which clients choose. Even if a bug made the browser interpret a name as markup, the name could not run
    a script.
    """

    def of(tag: bytes) -> str:
        inside = re.findall(b"<%b>(.*?)</%b>" % (tag, tag), page, re.DOTALL)
        return " ".join(f"'sha256-{base64.b64encode(hashlib.sha256(one).digest()).decode()}'" for one in inside)

    return (
        f"default-src 'none'; script-src {of(b'script')}; style-src {of(b'style')}; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
