"""Opens, on all ranks together, a run's storage and the version with which its job begins."""

from __future__ import annotations

import contextlib
from pathlib import Path

from paramserver.worker.adapters.pytorch.run.store.saved import read_saved
from paramserver.worker.adapters.pytorch.run.store.versions import Versions
from paramserver.worker.api.client import Client
from paramserver.worker.api.group import WorkerGroup
from paramserver.worker.errors import FailedPrecondition
from paramserver.worker.publish.runs.reader import RunReader
from paramserver.worker.publish.runs.storage import Storage


def shared_storage(group: WorkerGroup, location: str, directory: str, probe: str) -> Storage:
    """Check that rank 0 can write to the run's directory, and that all ranks see the same one."""
    files = Storage(location, directory)
    group.decide(lambda: files.write(f"{probe}/probe", b""))
    seen = group.collect(lambda: "probe" in files.names(probe))
    group.decide(lambda: files.remove(probe))
    if not all(seen):
        raise FailedPrecondition(
            f"rank {seen.index(False)} does not see the files that rank 0 writes to {location}",
            'mount that directory on every machine, or pass a URL or "servers" as the storage',
        )
    return files


def open_version(
    group: WorkerGroup,
    client: Client,
    timeout: float,
    stack: contextlib.ExitStack,
    source: str | Path,
    storage: str | None,
) -> RunReader:
    """Open a saved file, `RUN` or `RUN@VERSION`. The servers keep a version of theirs until `stack` closes."""
    readers: list[RunReader] = []

    def open_own() -> tuple[int, str | None]:
        if isinstance(source, Path):
            readers.append(read_saved(source))
        else:
            name, _, version = source.partition("@")
            versions = Versions(name, servers=client, storage=storage, timeout=timeout)
            readers.append(stack.enter_context(versions._open(version or None)))
        return readers[0].manifest.step, readers[0].manifest.position.get("job")

    if len(set(group.collect(open_own))) > 1:
        raise FailedPrecondition(f"the ranks found different versions in {source}", "name a step, as in run@100")
    return readers[0]
