"""A server notices a CPU quota even if the kernel does not report its waits for a core, as under gVisor."""

import threading
from contextlib import closing

import pytest

from paramserver.server.observe import process
from paramserver.server.observe.process import LoopTimes, WaitProbe


@pytest.mark.parametrize(
    ("slept_s", "ran_s", "waited_s"),
    [(0.01, 0.001, 0), (0.1, 0.005, 0.09), (0.1, 0.1, 0), (3, 0, 0)],
    ids=["on time", "throttled", "another thread holds the GIL", "paused"],
)
def test_the_probe_counts_only_short_gaps_in_which_the_process_did_not_run(slept_s, ran_s, waited_s):
    def sleep(_):
        probe.stopped = True

    probe = WaitProbe(iter([(0, 0), (slept_s, ran_s)]).__next__, sleep)
    probe.run()
    assert probe.waited_s == pytest.approx(waited_s)


@pytest.mark.parametrize("content", [None, "0 0 0\n"], ids=["no file", "only zeros"])
def test_the_probe_replaces_the_kernels_times_until_it_is_closed(monkeypatch, tmp_path, content):
    if content:
        (tmp_path / "schedstat").write_text(content)
    monkeypatch.setattr(process, "SCHEDSTAT", str(tmp_path / "schedstat"))
    before = set(threading.enumerate())
    with closing(LoopTimes()) as times:
        (thread,) = (one for one in set(threading.enumerate()) - before if one.name == "cpu probe")
        assert times.read_ms()[0] > 0
    thread.join()


def test_the_kernels_times_are_used_if_it_reports_them(monkeypatch, tmp_path):
    (tmp_path / "schedstat").write_text("3000000 5000000 7\n")
    monkeypatch.setattr(process, "SCHEDSTAT", str(tmp_path / "schedstat"))
    with closing(LoopTimes()) as times:
        assert times.read_ms() == (3, 5)
