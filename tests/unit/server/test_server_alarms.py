"""The alarms about disks and followers, on a mock runtime."""

from types import SimpleNamespace as Mock

from paramserver.server.alarms import Alarms
from paramserver.server.observe.pace import STALLED_SAMPLES, Pace


def test_an_alarm_is_logged_once_when_it_begins_and_once_when_it_ends(caplog):
    """A short stall and a follower that training waits for raise no alarm. A growing lag is not logged again."""
    peer = Mock(lag_ms=0, lag_bytes=1, left_behind=False, limiting=True)
    runtime = Mock(disk_busy=1.0, disk_stalled=True, pacing=Mock(peers=lambda: {3: peer}))
    pace = Pace(runtime, lambda: {2, 3}, lambda: {2, 3})
    alarms = Alarms(
        config=Mock(node=1),
        groups=Mock(hosted={}),
        writer=Mock(full=bool),
        introductions=Mock(refusals={}, differing=()),
        pace=pace.now,
        removed=bool,
        others=tuple,
    )

    def logged(seconds):
        caplog.clear()
        for _ in range(seconds):
            peer.lag_ms += 1000
            pace.sample()
            alarms.log_changes()
        return [message.partition(":")[0] for message in caplog.messages]

    assert logged(STALLED_SAMPLES - 1) == alarms.lines() == []
    peer.left_behind = True
    assert logged(5) == ["the disk of node 1 is stalled", "node 3 was left behind and lags by 3 s"]
    assert "lags by 7 s" in alarms.lines()[1]
    peer.left_behind = runtime.disk_stalled = False
    assert logged(5) == ["the alarm that node 3 was left behind has ended", "the disk of node 1 is no longer stalled"]
    assert alarms.lines() == []
