"""A server logs when an alarm begins and ends, and lists both in the monitoring page's events."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

from paramserver.server import node
from paramserver.server.catalogue.placement.registrar import LONG_MAINTENANCE_S, Registrar
from paramserver.server.observe.alarm_history import AlarmHistory
from paramserver.server.observe.incidents import Incidents


def maintenance(hours_more, *nodes):
    placement = Mock(nodes={number: Mock(node=number) for number in nodes})
    placement.facts.of.return_value.maintenance_since_s = 1
    witness = Mock(now_s=lambda: 1 + LONG_MAINTENANCE_S + 3600 * hours_more)
    return Registrar(lambda: placement, Mock(), witness, Mock()).alarms()


def events(incidents):
    return [incident.text for incident in incidents.told()][::-1]


def test_an_alarm_is_logged_once_although_its_quantities_change(caplog):
    history = AlarmHistory(1, Incidents(1, lambda: 0.0))
    for lines in maintenance(0, 12), maintenance(1, 12), maintenance(100, 12, 13), maintenance(101, 13):
        history.log_changes(lines)
    assert [(record.levelname, record.message) for record in caplog.records] == [
        ("ERROR", f"alarm: {maintenance(0, 12)[0]}"),
        ("ERROR", f"alarm: {maintenance(100, 13)[0]}"),
        ("WARNING", f"this node no longer reports: {maintenance(100, 12)[0]}"),
    ]


def test_the_events_list_the_beginning_and_the_end_of_a_repair():
    incidents = Incidents(1, lambda: 0.0)
    history = AlarmHistory(1, incidents)
    for lines in ["healing: node 3 is down; moves left: 2"], ["healing: node 3 is down; moves left: 1"], []:
        history.add_events(lines)
    assert events(incidents) == [
        "node 1 reports: healing: node 3 is down; moves left: 2",
        "node 1 no longer reports: healing: node 3 is down; moves left: 1",
    ]


def test_a_server_repeats_no_alarm_that_its_component_has_recorded(caplog, monkeypatch):
    """Healing logs its own repairs, and the alarm of a data group's leader is already an event."""
    clock, healing, diverged, (forgotten,) = "wrong clock", "healing waits", "diverged", maintenance(0, 2)
    server = SimpleNamespace(
        _config=Mock(node=1),
        _incidents=Incidents(1, lambda: 0.0),
        _parts=Mock(shards={1: Mock(alarms=[diverged])}, catalogue_leader=Mock(troubles=lambda: [healing, forgotten])),
        _setup_alarms=lambda: [clock],
        _alarm_lines=lambda: [clock, diverged, healing, forgotten],
    )

    async def record():
        task = asyncio.create_task(node.Node._record_alarms(server))
        for _ in range(5):
            await asyncio.sleep(0)
        task.cancel()

    monkeypatch.setattr(node, "ALARMS_S", 0)
    asyncio.run(record())
    assert caplog.messages == [f"alarm: {clock}", f"alarm: {forgotten}"]
    assert events(server._incidents) == [f"node 1 reports: {line}" for line in (clock, healing, forgotten)]
