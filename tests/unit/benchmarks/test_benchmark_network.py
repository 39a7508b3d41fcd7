"""The network benchmark's message without privileges, and its sizing formula."""

from benchmarks.network import __main__ as command
from benchmarks.network import sizing
from paramserver.lab.hosts import HostsUnavailable


def test_benchmark_exits_with_an_explanation_without_privileges(monkeypatch, capsys):
    monkeypatch.setattr(command, "unavailable", lambda: HostsUnavailable("not permitted", "run as root"))
    assert command.main([]) == 2
    assert capsys.readouterr() == ("", "This benchmark cannot run here: not permitted (run as root).\n")


def test_two_workers_never_beat_all_reduce_and_four_need_five_servers():
    assert [sizing.servers_to_match_ring(workers, 16) for workers in (2, 4)] == [None, 5]
