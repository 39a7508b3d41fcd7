"""The digests that the parts of a model's tables must have after its checkpoint was loaded."""

from __future__ import annotations

from paramserver.common.checksum import block_digest
from paramserver.model import clocks
from paramserver.model.grouped_update import first_scalars
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec
from paramserver.numerics.tables.keys import HASHES_END
from paramserver.server.shard.tables.store.arrays import fingerprint_of
from paramserver.server.shard.tables.store.state import Counters, digest_of
from paramserver.worker.checkpoint.contents import Checkpoint


def part_digests(checkpoint: Checkpoint, spec: ModelSpec, parts: int) -> dict[int, tuple[int, str]]:
    """The version and the digest, by the block number of each part of the loaded model, which has `spec`. It reads all
    rows. Raises CheckpointError."""
    layout, ticks = Layout(checkpoint.spec), clocks.of_parts(checkpoint.part_clocks, parts)
    versions = [sum(one) if one else checkpoint.step for one in ticks]
    digests: dict[int, list[bytes]] = {}
    for table, placed in zip(checkpoint.tables, spec.tables, strict=True):
        rows, fingerprints = [0] * parts, [0] * parts
        for page in table.pages():
            for part in range(parts):
                share = page.within(table.spec, placed.part(part, parts))
                rows[part] += len(share.hashes)
                fingerprints[part] += fingerprint_of(share.hashes, share.steps, share.values)
        for part in range(parts):
            counters = Counters(rows=rows[part], admitted=rows[part], updates=table.updates)
            digest = digest_of(versions[part], fingerprints[part] % HASHES_END, counters)
            digests.setdefault(part, []).append(digest)
    found = {}
    for part, stores in digests.items():
        scalars = clocks.ending(first_scalars(layout, layout.blocks + part), ticks[part])
        found[layout.blocks + part] = versions[part], block_digest(versions[part], stores, scalars).hex()
    return found
