"""`Model.stream` on files that are renamed, rotated, truncated and deleted (S28 partitions)."""

import asyncio
import bz2
import gzip
import lzma
import os
import random
import shutil
from collections import Counter

import pytest

import paramserver
from paramserver import Change, FileSource, errors
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.wire.offsets import Progress
from paramserver.worker.api.streams import directory, file_reader, files, reader, stored
from paramserver.worker.checkpoint import resize
from paramserver.worker.types.known_files import claimants
from tests.process.online_helpers import COMPAT
from tests.sampling import sample
from tests.simulation.counted_events import MemorySource, counter, push, train
from tests.simulation.counted_files import append, counts, events, lines, read
from tests.simulation.seeds import new_seeds

LEASE_S = 11


def read_with_all(client, path, ranks, pattern="*", **options):
    return [events(read(client, path, pattern, rank=rank, ranks=ranks, **options)) for rank in range(ranks)]


# --- identities


@pytest.mark.parametrize("pattern", ["*", "*.log"])
@pytest.mark.parametrize("rotate", [shutil.move, shutil.copy], ids=["rename", "copytruncate"])
def test_a_rotated_file_is_finished_and_its_successor_is_new(client, tmp_path, rotate, pattern):
    """Both have the same header and lines of one length. The last lines arrive while the worker is down."""
    (live := tmp_path / "a.log").write_bytes(b"header\n" + lines(0, 10))
    read(client, tmp_path, pattern)
    append(live, lines(10, 15))
    rotate(live, tmp_path / "a.log.1")
    live.write_bytes(b"header\n" + lines(15, 40))
    (batch,) = read(client, tmp_path, pattern)
    assert (counts(client, 40), list(batch.offsets)) == ([1] * 40, ["a.log", "a.log/2"])


def test_a_file_stays_with_its_rank_under_the_name_of_another_rank(client, tmp_path):
    (before := tmp_path / "0.tmp").write_bytes(lines(0, 10))
    read_with_all(client, tmp_path, 2)
    append(before.rename(tmp_path / "1.log"), lines(10, 12))
    assert events(read(client, tmp_path, rank=1, ranks=2)) == []
    assert events(read(client, tmp_path, rank=0, ranks=2)) == lines(10, 12).split()


def test_two_ranks_that_claim_one_file_at_once_read_it_once(cluster, client, tmp_path, monkeypatch):
    """The file is renamed after rank 0 has seen it, and rank 1 reads it before the claim of rank 0 is stored."""
    (before := tmp_path / "0.tmp").write_bytes(lines(0, 10))
    write, other = stored.Ledgers.write, []

    async def overtaken(self, ledger, step):
        if self.rank == 0 and not other:
            before.rename(tmp_path / "1.log")
            other.append(cluster.start_thread(lambda: read(cluster.connect(), tmp_path, rank=1, ranks=2)))
            await asyncio.sleep(3)
        await write(self, ledger, step)

    monkeypatch.setattr(stored.Ledgers, "write", overtaken)
    assert events(read(client, tmp_path, rank=0, ranks=2)) == []
    assert counts(client, 10) == [1] * 10


def test_a_file_that_is_replaced_between_two_batches_is_not_read_at_the_old_offset(client, tmp_path):
    (path := tmp_path / "a.log").write_bytes(lines(0, 10))
    batches = (model := counter(client)).stream(FileSource(tmp_path))
    push(model, list(map(int, next(batches))))
    path.write_bytes(lines(10, 30))
    assert next(batches) == lines(10, 30).split()


@pytest.mark.parametrize("regrown", [0, 20])
def test_a_file_that_lost_lines_which_were_read_is_an_error_until_it_is_moved_away(client, tmp_path, regrown):
    (path := tmp_path / "a.log").write_bytes(lines(0, 10))
    read(client, tmp_path)
    path.write_bytes(lines(0, 5) + lines(10, 10 + regrown))
    with pytest.raises(errors.Gone, match=r"a\.log begins like partition 'a\.log'.*truncated or rewritten"):
        read(client, tmp_path, skip_expired=True)
    path.unlink()
    assert read(client, tmp_path) == []


def test_files_that_return_are_known(client, tmp_path):
    (clicks := tmp_path / "clicks").mkdir()
    (clicks / "a.log").write_bytes(lines(0, 10))
    read(client, clicks)
    (clicks / "a.log").rename(tmp_path / "away")
    read(client, clicks)
    append((tmp_path / "away").rename(clicks / "b.log"), lines(10, 12))
    assert events(read(client, clicks)) == lines(10, 12).split()


def test_a_source_of_another_kind_with_the_same_name_is_rejected(client, tmp_path):
    (tmp_path / "0.log").write_bytes(lines(0, 10))
    read(client, tmp_path)
    with pytest.raises(errors.FailedPrecondition, match="the files source 'clicks', not of a custom source"):
        train(counter(client), MemorySource(99, name="clicks"))


# --- stored formats


def write_the_files_of_the_fixtures(path):
    (path / "0.log").write_bytes(lines(0, 6))
    (path / "1704067200.log").write_bytes(lines(6, 12))
    (path / "1.log").write_bytes(lines(12, 14) + b"\n" + lines(14, 18))


def test_offsets_of_the_previous_release_continue_and_gain_identities(client, tmp_path):
    """Rank 0 had read its two files, and rank 1 had left half a batch with a blank line."""
    client.load(COMPAT / "checkpoint-stream-files-1.npz")
    write_the_files_of_the_fixtures(tmp_path)
    assert read_with_all(client, tmp_path, 2) == [[], lines(12, 18).split()]
    (tmp_path / "0.log").rename(tmp_path / "renamed.log")
    (tmp_path / "1.log").write_bytes(lines(18, 30))
    read_with_all(client, tmp_path, 2)
    assert counts(client, 30) == [1] * 30


def test_a_rank_leaves_the_files_of_a_rank_that_may_run_the_previous_release(client, tmp_path):
    """That release divides large numbers by the ranks too, and stores no claims."""
    client.load(COMPAT / "checkpoint-stream-files-1.npz")
    write_the_files_of_the_fixtures(tmp_path)
    for at in range(10):
        (tmp_path / f"{1704067201 + 2 * at}.log").write_bytes(lines(20 + at, 21 + at))
    assert read(client, tmp_path, rank=0, ranks=2) == read(client, tmp_path, rank=0, ranks=2) == []


def test_the_first_run_after_an_upgrade_reads_every_new_file(client, tmp_path):
    client.load(COMPAT / "checkpoint-stream-files-1.npz")
    write_the_files_of_the_fixtures(tmp_path)
    for at in range(10):
        (tmp_path / f"{1704067201 + 2 * at}.log").write_bytes(lines(18 + at, 19 + at))
    read_with_all(client, tmp_path, 2)
    assert counts(client, 28) == [1] * 28


def test_stored_ledgers_and_marks_are_continued(client, tmp_path):
    """The same job as in the fixture of the previous release, but in format 2."""
    client.load(COMPAT / "checkpoint-stream-files-2.npz")
    write_the_files_of_the_fixtures(tmp_path)
    for at, path in enumerate(sorted(tmp_path.iterdir())):
        path.rename(tmp_path / f"renamed-{at}.log")
    read_with_all(client, tmp_path, 2)
    assert counts(client, 18) == [1] * 18


def test_a_resize_by_the_previous_release_is_detected(client, tmp_path, monkeypatch):
    """That release cannot read these positions, so it stores no offsets for the ranks that it removes."""
    (tmp_path / "0.log").write_bytes(lines(0, 10))
    read(client, tmp_path, ranks=2)
    monkeypatch.setattr(resize, "_with_offsets", lambda records, *_: tuple(records))
    with pytest.raises(errors.FailedPrecondition, match=r"release 0\.12\.0 has changed the ranks"):
        read(client, tmp_path)


def test_a_resize_gives_each_rank_a_position_that_the_previous_release_rejects(client, tmp_path):
    (tmp_path / "0.log").write_bytes(lines(0, 10))
    read(client, tmp_path)
    with counter(client, 1, 2) as model:
        assert model.position["kind"] == "files"


# --- partitions that end


def test_a_batch_after_ten_thousand_files_costs_what_it_did_after_ten(client, tmp_path, monkeypatch):
    """The cost is the size of a position, the files that a batch touches, and the writes of the ledger."""
    calls = Counter()

    def counted(owner, name):
        function = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments: calls.update([name]) or function(*arguments))

    def cost(count):
        for number in range(len(os.listdir(tmp_path)), count):
            (tmp_path / f"clicks-{number:05d}.log").write_bytes(b"file %d\n" % number)
        known = len(events(read(client, tmp_path, batch_size=4096)))
        append(tmp_path / "clicks-00000.log", lines(count, count + 40))
        with counter(client) as model:
            for number, _ in enumerate(model.stream(FileSource(tmp_path, name="clicks"), batch_size=1, follow=False)):
                push(model, []).result()
                if number == 5:
                    calls.clear()
                elif number == 15:
                    found = dict(calls), len(repr(model.position))
        return known, *found

    counted(files.FileSource, "_may_have_more")
    counted(files.FileSource, "_read_file")
    counted(stored.Ledgers, "write")
    (few, few_calls, few_bytes), (many, many_calls, many_bytes) = cost(10), cost(10_000)
    assert (few + many, many_calls.keys(), many_calls["_read_file"]) == (10_000, few_calls.keys(), 10)
    assert many_calls["_may_have_more"] <= 1.1 * few_calls["_may_have_more"]
    assert many_bytes <= 1.1 * few_bytes


def test_deleted_files_leave_the_ledger(client, tmp_path, monkeypatch):
    sizes, write = [], stored.Ledgers.write
    monkeypatch.setattr(
        stored.Ledgers, "write", lambda self, *own: sizes.append(len(own[0].files)) or write(self, *own)
    )
    monkeypatch.setattr(file_reader, "ENDED_KEPT", 10)
    for first in range(0, 400, 40):
        for path in tmp_path.iterdir():
            path.unlink()
        for number in range(first, first + 40):
            (tmp_path / f"clicks-{number}.log").write_bytes(lines(number, number + 1))
        read(client, tmp_path)
    assert (counts(client, 400), max(sizes) <= 10 + 3 * 40) == ([1] * 400, True)


@pytest.mark.parametrize("ranks", [2, 3, 4, 8])
def test_files_are_shared_evenly_whatever_their_names(cluster, ranks):
    for name_of in ("{}.log".format, "{}000.log".format, "part-{:05d}".format, lambda at: f"{1704067200 + 3600 * at}"):
        for count in (ranks, 960):
            shares = Counter(claimants([name_of(at) for at in range(count)], [0] * ranks, count))
            assert set(shares.values()) == {count // ranks}


FOUR_NAMES = ["api.log", "app.log", "db.log", "web.log"]


def write_four_files(path, suffix=""):
    first = 5 * len(os.listdir(path))
    for at, name in enumerate(FOUR_NAMES):
        (path / (name + suffix)).write_bytes(lines(first + 5 * at, first + 5 * at + 5))


@pytest.mark.parametrize("order", [(0, 1, 2, 3), (3, 1, 0, 2), "together"], ids=str)
def test_four_files_keep_four_ranks_busy(cluster, client, tmp_path, order):
    def work(rank):
        shares.append(len(events(read(cluster.connect(), tmp_path, rank=rank, ranks=4))))

    write_four_files(tmp_path)
    shares = []
    for ranks in [range(4)] if order == "together" else zip(order):
        cluster.together(work, ranks)
    assert (shares, counts(client, 20)) == ([5] * 4, [1] * 20)


def test_files_that_arrive_one_by_one_go_to_the_ranks_in_turn(client, tmp_path):
    shares = []
    for at, name in enumerate(FOUR_NAMES):
        (tmp_path / name).write_bytes(lines(at, at + 1))
        shares.append(list(map(len, read_with_all(client, tmp_path, 2))))
    assert shares == [[1, 0], [0, 1]] * 2


def test_a_resize_gives_the_newest_files_to_different_ranks(client, tmp_path):
    for suffix in (".3", ".2", ".1", ""):
        write_four_files(tmp_path, suffix)
        read(client, tmp_path)
    for at, name in enumerate(FOUR_NAMES):
        append(tmp_path / name, lines(80 + at, 81 + at))
    assert list(map(len, read_with_all(client, tmp_path, 4))) == [1] * 4


def test_a_late_file_does_not_leave_an_older_one_to_a_rank_that_has_ended(client, tmp_path):
    for at, name in enumerate(["b.log", "c.log"]):
        (tmp_path / name).write_bytes(lines(at, at + 1))
    read(client, tmp_path, rank=0, ranks=2)
    while not (late := tmp_path / "a.log").exists() or late.stat().st_ctime <= (tmp_path / "c.log").stat().st_ctime:
        late.write_bytes(lines(2, 3))  # Timestamps are coarse.
    read(client, tmp_path, rank=1, ranks=2)
    assert counts(client, 2) == [1, 1]


def test_a_rank_that_withdraws_a_claim_takes_another_file(cluster, client, tmp_path, monkeypatch):
    """Both ranks first choose the same file, which is renamed while rank 0 stores its claim."""
    (before := tmp_path / "0.tmp").write_bytes(lines(0, 10))
    (tmp_path / "a.log").write_bytes(lines(10, 20))
    write, other = stored.Ledgers.write, []

    async def overtaken(self, ledger, step):
        if self.rank == 0 and not other:
            before.rename(tmp_path / "1.log")
            other.append(cluster.start_thread(lambda: read(cluster.connect(), tmp_path, rank=1, ranks=2)))
            await asyncio.sleep(3)
        await write(self, ledger, step)

    monkeypatch.setattr(stored.Ledgers, "write", overtaken)
    assert read(client, tmp_path, rank=0, ranks=2, start="latest") == []
    append(tmp_path / "a.log", lines(20, 21))
    assert events(read(client, tmp_path, rank=0, ranks=2)) == lines(20, 21).split()


def test_files_that_are_named_by_time_reach_every_rank(client, tmp_path):
    for hour in range(24):
        (tmp_path / f"{1704067200 + 3600 * hour}.log").write_bytes(lines(hour, hour + 1))
    assert min(map(len, read_with_all(client, tmp_path, 2))) >= 8
    assert counts(client, 24) == [1] * 24


@pytest.mark.parametrize("lose", [os.unlink, lambda path: os.truncate(path, 0)], ids=["deleted", "emptied"])
def test_lines_that_vanish_unread_are_reported(client, tmp_path, caplog, lose):
    (path := tmp_path / "a.log").write_bytes(lines(0, 10))
    with counter(client) as model:
        for batch in model.stream(FileSource(tmp_path, name="clicks"), batch_size=4):
            push(model, list(map(int, batch))).result()
            break
    lose(path)
    with pytest.raises(errors.Gone, match=r"'a\.log' of 'clicks' from offset 24 to 60 vanished.*skip_expired"):
        read(client, tmp_path)
    read(client, tmp_path, skip_expired=True)
    assert ("to 60 vanished" in caplog.text, read(client, tmp_path)) == (True, [])


def compress(path, name):
    (path.parent / name).write_bytes(gzip.compress(path.read_bytes()))
    path.unlink()


@pytest.mark.parametrize("pattern", ["*", "*.log"])
@pytest.mark.parametrize("remedy", ["decompress", "skip"])
def test_lines_that_are_compressed_during_an_outage_are_reported(client, tmp_path, pattern, remedy):
    (live := tmp_path / "a.log").write_bytes(lines(0, 300))
    read(client, tmp_path, pattern)
    append(live, lines(300, 310))
    compress(live, "a.log.2.gz")
    live.write_bytes(lines(310, 320))
    with pytest.raises(errors.Gone, match=r"from offset 1800 to 1860 were compressed into .*a\.log\.2\.gz"):
        read(client, tmp_path, pattern)
    if remedy == "decompress":
        (tmp_path / "a.log.2").write_bytes(gzip.decompress((tmp_path / "a.log.2.gz").read_bytes()))
    read(client, tmp_path, pattern, skip_expired=remedy == "skip")
    assert read(client, tmp_path, pattern) == []
    assert counts(client, 320) == [1] * 300 + [int(remedy == "decompress")] * 10 + [1] * 10


def test_no_rank_warns_about_a_file_that_was_read_before_it_was_compressed(client, tmp_path, caplog):
    (live := tmp_path / "a.log").write_bytes(lines(0, 10))
    read_with_all(client, tmp_path, 2)
    append(live, lines(10, 20))
    (tmp_path / "a.log.gz").write_bytes(gzip.compress(live.read_bytes())[:20])
    read_with_all(client, tmp_path, 2)
    compress(live, "a.log.gz")
    assert (read_with_all(client, tmp_path, 2), "leaves out" in caplog.text) == ([[], []], False)


@pytest.mark.parametrize("rows", [0, 10])
def test_another_archive_with_the_same_header_is_not_taken_for_a_deleted_file(client, tmp_path, caplog, rows):
    (live := tmp_path / "a.log").write_bytes(b"two\nlines\n" + lines(0, rows))
    (tmp_path / "b.log.gz").write_bytes(gzip.compress(b"two\nlines\n" + lines(10, 40)))
    read(client, tmp_path)
    live.unlink()
    caplog.clear()
    assert (read(client, tmp_path), caplog.text.count("b.log.gz, which is compressed")) == ([], 1)


@pytest.mark.parametrize("mode", ["asp", "bsp"])
def test_other_numbers_of_ranks_keep_the_identities(cluster, client, tmp_path, mode):
    def work(rank, ranks):
        read(cluster.connect(), tmp_path, rank=rank, ranks=ranks, model={"mode": getattr(paramserver, mode)()})

    for turn, ranks in enumerate((3, 1, 2)):
        for at, path in enumerate(sorted(tmp_path.iterdir())):
            path.rename(tmp_path / f"old-{turn}-{at}")
        for number in range(5 * turn, 5 * turn + 5):
            (tmp_path / f"{number % 5}.log").write_bytes(lines(3 * number, 3 * number + 3))
        cluster.together(work, range(ranks), [ranks] * ranks)
    assert counts(client, 45) == [1] * 45


# --- events and errors


@pytest.mark.parametrize(
    "encode",
    [gzip.compress, bz2.compress, lzma.compress, lambda data: data.decode().encode("utf-16")],
    ids=["gzip", "bzip2", "xz", "UTF-16"],
)
def test_only_lines_of_text_are_events(client, tmp_path, caplog, encode):
    (tmp_path / "a.log").write_bytes(b"\xef\xbb\xbf\r\n1\r\n \t\n\n2")
    (tmp_path / "b.log").write_bytes(encode(lines(0, 1000)))
    assert events(read(client, tmp_path)) == [b"1", b"2"]
    assert caplog.text.count(f"leaves out {tmp_path / 'b.log'}, which is") == 1


def test_a_loop_that_can_read_none_of_its_files_does_not_end_normally(client, tmp_path):
    (tmp_path / "a.log.gz").write_bytes(gzip.compress(lines(0, 10)))
    with pytest.raises(errors.FailedPrecondition, match=r"no file that it can read: .*a\.log\.gz is compressed"):
        read(client, tmp_path)


def test_a_position_records_whether_the_last_loop_followed_its_source(client):
    """The alert for a missing worker depends on this, also if the last loop found no event."""
    source = MemorySource(3)
    with counter(client) as model:
        push(model, next(batches := model.stream(source))).result()
        batches.close()
        assert model.position["follows"]
        assert (train(model, source), "follows" in model.position) == ([], False)


def test_a_position_holds_a_thousand_kafka_partitions(client):
    offsets = dict.fromkeys(range(1000), 10**15)
    marks = dict.fromkeys(offsets, (10**15, directory.digest(b"")))
    progress = Progress(source="clicks", kind="Kafka", offsets=offsets, ends=offsets, starts=offsets, marks=marks)
    with counter(client) as model:
        for _ in range(2):
            push(model, [], position=progress.as_position()).result()
    assert counter(client).position == progress.as_position()


@pytest.mark.parametrize(("more", "warns"), [(b"\n3\n", False), (b"22\n3\n", True)])
def test_a_last_line_without_a_newline_counts_once(client, tmp_path, caplog, more, warns):
    (path := tmp_path / "a.log").write_bytes(b"1\n2")
    assert events(read(client, tmp_path)) == [b"1", b"2"]
    append(path, more)
    assert (events(read(client, tmp_path)), "its rest is left out" in caplog.text) == ([b"3"], warns)


def test_a_pattern_that_matches_nothing_is_reported(client, tmp_path, caplog):
    (tmp_path / "a.jsonl").write_bytes(lines(0, 1))
    assert (read(client, tmp_path, "*.json"), caplog.text.count("matches the pattern '*.json'")) == ([], 1)


@pytest.mark.parametrize(
    ("failure", "error"),
    [(OSError(5, "I/O error"), errors.Unavailable), (PermissionError(13, "denied"), errors.FailedPrecondition)],
)
def test_a_file_that_fails_stops_no_other_and_is_an_error_after_the_timeout(
    client, tmp_path, monkeypatch, failure, error
):
    def failing_open(path, *arguments, **options):
        if str(path).endswith(broken):
            raise failure
        return open(path, *arguments, **options)

    monkeypatch.setattr(directory, "open", failing_open, raising=False)
    (tmp_path / "a.log").write_bytes(lines(0, 2))
    (tmp_path / "b.log").write_bytes(lines(2, 4))
    broken, seen = ("a.log",), []
    with counter(client) as model:
        for batch in model.stream(FileSource(tmp_path, timeout=3600), follow=False):
            push(model, [])
            broken, seen = (), [*seen, *map(int, batch)]
        assert seen == [2, 3, 0, 1]
        broken = ("a.log",)
        with pytest.raises(error, match=failure.strerror):
            list(model.stream(FileSource(tmp_path, timeout=0.001), follow=False))


# --- resets and new models


@pytest.mark.parametrize("mode", ["asp", "bsp"])
def test_a_reset_replaces_the_source_once_and_keeps_the_optimizer_state(client, tmp_path, mode):
    def trained(name, steps, source=None, **options):
        options |= {"optimizer": paramserver.adam(0.1), "mode": getattr(paramserver, mode)(), "rank": 0, "ranks": 1}
        with client.model(name, initial={"w": [1.0]}, **options) as model:
            for value, _ in zip(steps, model.stream(source, follow=False) if source else steps, strict=True):
                model.push({"w": [value]}).result()
            return model.pull()["w"].tolist(), model.spec.history

    (tmp_path / "0.log").write_bytes(lines(0, 10))
    trained("m", [1.0], FileSource(tmp_path))
    with pytest.raises(errors.FailedPrecondition, match="reset_offsets=True"):
        trained("m", [], MemorySource(3))
    trained("m", [-3.0], MemorySource(3), change=(changes := [Change(reset_offsets=True)]))
    trained("m", [], MemorySource(3), change=changes)
    changes.append(Change(reset_offsets=True, name="again"))
    weights, history = trained("m", [2.0], FileSource(tmp_path), change=changes)
    assert weights == trained("plain", [1.0, -3.0, 2.0])[0]
    assert [entry.settings for entry in history] == [("offsets=none",)] * 2


@pytest.mark.parametrize("mode", ["asp", "bsp"])
@pytest.mark.parametrize("kind", ["files", "custom"])
def test_a_new_model_starts_at_the_newest_events_only_once(cluster, client, tmp_path, kind, mode):
    """Partition 1 is empty at the start, and partition 2 is new."""
    memory = MemorySource(0, 0)

    def run(**sizes):
        for name, size in sizes.items():
            append(tmp_path / f"{name[1]}.log", lines(memory.count, memory.count + size))
            memory.append(int(name[1]), size)

        def work(rank):
            with counter(cluster.connect(), rank, 2, getattr(paramserver, mode)()) as model:
                source = FileSource(tmp_path) if kind == "files" else memory
                for batch in model.stream(source, follow=False, start="latest"):
                    push(model, list(map(int, batch)))

        cluster.together(work, range(2))

    run(p0=5, p1=0)
    run(p0=2, p1=2, p2=2)
    assert counts(client, 11) == [0] * 5 + [1] * 6


# --- everything at random


class Producer:
    """Changes a directory at random. `vanished` has the lines that it removed, which a worker may not have seen."""

    def __init__(self, path, source):
        self.path, self.random, self.count, self.names = path, source, 0, 0
        self.vanished, self.cut = set(), False

    def _new_name(self):
        self.names += 1
        return self.path / self.random.choice(["{}.log", "part-{}.tmp", "{}000.log"]).format(self.names)

    def _write(self, path):
        first, self.count = self.count, self.count + self.random.randrange(1, 6)
        append(path, lines(first, self.count))

    def act(self):
        paths = sorted(self.path.iterdir())
        actions, weights = (
            ["create", "write", "rename", "rotate", "copytruncate", "truncate", "delete"],
            [3, 5, 3, 2, 2, 1, 1],
        )
        (action,) = self.random.choices(actions, weights) if paths else ["create"]
        path = self._new_name() if action == "create" else self.random.choice(paths)
        if action in ("rename", "rotate"):
            path.rename(self._new_name())
        elif action == "copytruncate":
            shutil.copy(path, self._new_name())
            path.write_bytes(b"")
        elif action in ("truncate", "delete"):
            old = path.read_bytes().splitlines(keepends=True)
            kept = self.random.choice([0, max(2, len(old) // 2)]) * (action == "truncate")
            self.vanished.update(map(int, old[kept:]))
            self.cut |= 0 < kept < len(old)
            path.write_bytes(b"".join(old[:kept]))
        if action == "delete":
            path.unlink()
        elif action != "rename":
            self._write(path)


class Job:
    """Follows a changing directory through kills and resizes. `named` has the lines of files that errors have named."""

    def __init__(self, cluster, path, seed):
        self.cluster, self.path, self.random = cluster, path, random.Random(seed)
        self.producer, self.ranks, self.workers, self.named = Producer(path, self.random), 2, {}, set()

    def work(self, client, rank, **options):
        try:
            read(client, self.path, rank=rank, ranks=self.ranks, skip_expired=True, **options)
        except errors.Gone as error:
            self.remove_named_file(str(error))
            self.work(client, rank, **options)

    def remove_named_file(self, message):
        assert (self.producer.cut, "was truncated or rewritten" in message) == (True, True), message
        if (path := self.path / message.split()[0]).exists():
            self.named.update(map(int, path.read_bytes().split()))
            path.unlink()

    def start(self, rank):
        client, size = self.cluster.connect(), self.random.randrange(1, 9)
        outcome = self.cluster.start_thread(lambda: self.work(client, rank, batch_size=size, follow=True))
        self.workers[rank] = client, outcome

    def stop(self, ranks):
        for client, outcome in map(self.workers.pop, ranks):
            assert not outcome.done(), outcome.exception()
            client.kill()
        for _ in range(self.random.randrange(4)):
            self.producer.act()
        sleep(LEASE_S)

    def run(self, client):
        for _ in range(5):
            for rank in sorted(set(range(self.ranks)) - self.workers.keys()):
                self.start(rank)
            for _ in range(14):
                sleep(self.random.choice([0, 0.01, 0.1, 0.7]))
                self.producer.act()
            if self.random.random() < 0.3:
                self.stop(list(self.workers))
                self.ranks = self.random.randrange(2, 4)
            else:
                self.stop([self.random.choice(list(self.workers))])
        self.stop(list(self.workers))
        for rank in [*range(self.ranks)] * 2:  # A rank may have to wait for another one to withdraw its claim.
            self.work(client, rank)


@pytest.mark.parametrize("seed", [*new_seeds("changing files"), *sample(range(40), 2)])
def test_each_line_counts_once_or_an_error_names_the_cause(cluster, client, tmp_path, monkeypatch, seed):
    """No line ever counts twice. A line is lacking only if it vanished, or is in a file that an error has named."""
    monkeypatch.setattr(reader, "POLL_S", 0.3)  # Idle workers would take most of the time.
    (job := Job(cluster, tmp_path, seed)).run(client)
    with client.model("counts") as model:
        seen = model.tables["seen"].lookup(range(job.producer.count), consistency=paramserver.LINEARIZABLE)[:, 0]
    excused = job.producer.vanished | job.named
    assert [(line, count) for line, count in enumerate(seen) if count != 1 and (count or line not in excused)] == []
