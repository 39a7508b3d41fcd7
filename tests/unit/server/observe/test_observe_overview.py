"""The monitoring page and its cluster overview (`Picture`), which is merged from the nodes' status responses."""

from __future__ import annotations

import asyncio
import json
import re
import shutil
import subprocess
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver import http
from paramserver.common.errors import Reason, Refusal
from paramserver.server.observe import picture, watchers
from paramserver.server.observe.incidents import KEPT, Incidents
from paramserver.v1 import paramserver_pb2 as pb

PAGE = (watchers.resources.files(watchers.__package__) / watchers.PAGE).read_text()


class Unary:
    """A mock RPC client for which node 2 responds and node 3 times out."""

    def __init__(self) -> None:
        self.calls = 0

    async def call(self, address: str, *_: Any) -> pb.NodeStatus:
        self.calls += 1
        if address != "b:1":
            raise Refusal(Reason.DEADLINE, "silent")
        leads = pb.GroupState(group=1, role="leader", serving=True, term=4, leader_node=2, last_index=9)
        leads.members.add(node=1, match_index=7)
        reported = pb.NodeStatus(node=2, state="serving", groups=[leads], alarms=["<b>"])
        reported.progress.add(model=7, name="<img src=x>", steps=12, transferred_bytes=5)
        reported.incidents.add(ago_seconds=3, text="node 3 is disconnected")
        return reported


def overview(unary: Unary, times: int = 1) -> dict[str, Any]:
    async def status(request: pb.StatusRequest) -> pb.NodeStatus:
        assert (request.brief, request.picture) == (True, True)
        old = pb.GroupState(group=1, role="leader", serving=True, term=3, leader_node=1)
        reported = pb.NodeStatus(node=1, state="serving", groups=[old])
        reported.progress.add(model=7, name="<img src=x>", steps=11, transferred_bytes=6, late_rank=1, late_seconds=2)
        reported.incidents.add(ago_seconds=2.5, text="node 3 is disconnected")
        return reported

    async def run() -> dict[str, Any]:
        groups: Any = SimpleNamespace(node=1, addresses={1: "a:1", 2: "b:1", 3: "c:1"}, layout={0: None}, nodes={})
        cluster_picture = picture.Picture(groups, unary, status, lambda: 1.0)  # type: ignore[arg-type]
        return (await asyncio.gather(*(cluster_picture.now() for _ in range(times))))[0]

    return asyncio.run(run())


def test_node_statuses_are_merged_into_one_overview() -> None:
    """The overview marks the silent node, picks the leader with the highest term, merges model progress and
    deduplicates incidents.
    """
    seen = overview(Unary())
    assert [node["state"] for node in seen["nodes"]] == ["", "", "silent"]
    assert seen["groups"] == [
        {"group": 0, "leader": 0, "term": 0, "lag": {}},
        {"group": 1, "leader": 2, "term": 4, "lag": {"1": 2}},
    ]
    assert seen["health"]["summary"] == "2 of 3 nodes respond; group 0 has no working leader"
    assert "node 2: <b>" in seen["health"]["problems"]
    (model,) = seen["models"]
    assert (model["steps"], model["bytes"], model["late_rank"], model["late_s"]) == (12, 11, 1, 2)
    assert seen["incidents"] == [{"ago_s": 2.5, "text": "node 3 is disconnected"}], "must be listed once"


def test_concurrent_viewers_share_one_request_per_node() -> None:
    unary = Unary()
    overview(unary, times=50)
    assert unary.calls == 2


def test_incident_history_is_limited() -> None:
    incidents = Incidents(1, lambda: 5.0)
    for second in range(3 * KEPT):
        incidents.record_changes({2, 3} if second % 2 else {2}, {1: 1 + second // 10})
    reported = [incident.text for incident in incidents.told()]
    assert len(reported) == KEPT
    assert {"node 3 is disconnected", "node 3 is connected", "node 1 leads group 1"} == set(reported)


def test_page_is_self_contained_and_never_renders_data_as_html() -> None:
    """The page loads no external resource and uses no API that injects HTML. Its content security policy has two
    hashes and no unsafe source.
    """
    hosts = set(re.findall(r"(?:https?:)?//[\w.]+", re.sub(r"//  .*|  // .*", "", PAGE)))
    assert hosts <= {"http://www.w3.org"}, "only the SVG namespace, which is never fetched"
    assert not re.search(r"innerHTML|outerHTML|insertAdjacent|document\.write|eval\(|\bsrc=|\son\w+=", PAGE)
    allowed = watchers.policy(PAGE.encode())
    assert allowed.count("'sha256-") == 2
    assert "unsafe" not in allowed


def test_http_server_closes_excess_connections_and_recovers() -> None:
    """Idle connections fill the limit, so the next one is closed. Once they disconnect, a request succeeds."""

    async def run() -> int:
        async def page() -> http.Answer:
            return http.said(200, "here")

        server = http.HttpServer({"/": page})
        server.bind("127.0.0.1:0")
        port = server._sockets[0].port
        await server.start()
        try:
            silent = [await asyncio.open_connection("127.0.0.1", port) for _ in range(http.CONNECTIONS_MAX)]
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            try:
                assert await reader.read() == b"", "a connection above the limit must be closed"
            except ConnectionResetError:
                pass
            for _, other in (*silent, (reader, writer)):
                other.close()
            await asyncio.gather(*server._open)
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET / HTTP/1.1\r\nHost: here\r\n\r\n")
            answer = await reader.read()
            writer.close()
            return int(answer.split()[1])
        finally:
            server.close()

    assert asyncio.run(run()) == 200


@pytest.mark.skipif(shutil.which("node") is None, reason="needs node")
@pytest.mark.parametrize(
    ("model", "expected_text"),
    [
        ({"idle_s": 0.2, "rates": [3, 10]}, "10.0 steps/s"),
        ({"idle_s": 12, "rates": [1 / 15, None, None]}, "4.0 steps/min"),
        ({"idle_s": 40, "rates": [10, 0]}, "last step 40 s ago"),
        ({"idle_s": 7200, "rates": []}, "last step 2 h ago"),
        ({"idle_s": 600, "idle_exact": False}, "no new step for at least 10 min"),
    ],
)
def test_the_page_shows_the_step_rate_or_the_idle_time(model: dict[str, Any], expected_text: str) -> None:
    functions = re.findall(r"^function (?:duration|activity)\(.*?^}", PAGE, re.DOTALL | re.MULTILINE)
    shown = json.dumps({"open": True, "steps": 5, "idle_exact": True, **model})
    script = "\n".join([*functions, f"console.log(activity({shown}, 'step', 5))"])
    reported = subprocess.run(["node", "-e", script], capture_output=True, text=True, check=True)
    assert reported.stdout == f"{expected_text}\n"
