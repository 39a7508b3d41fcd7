"""The digests that the parts of a model's tables must have after its checkpoint was loaded."""

from __future__ import annotations

from paramserver.server.rows.arrays import fingerprint_of
from paramserver.server.rows.state import Counters, digest_of
from paramserver.wire.checksum import block_digest
from paramserver.wire.layout import Layout
from paramserver.wire.optimizers.groups import first_scalars
from paramserver.wire.tables.keys import HASHES_END
from paramserver.worker.checkpoint.contents import Checkpoint


def part_digests(checkpoint: Checkpoint, parts: int) -> dict[int, str]:
    """By the block number of each part. It reads all rows. Raises CheckpointError."""
    layout = Layout(checkpoint.spec)
    digests: dict[int, list[bytes]] = {}
    for table in checkpoint.tables:
        rows, fingerprints = [0] * parts, [0] * parts
        for page in table.pages():
            for part in range(parts):
                share = page.within(table.spec, table.spec.part(part, parts))
                rows[part] += len(share.hashes)
                fingerprints[part] += fingerprint_of(share.hashes, share.steps, share.values)
        for part in range(parts):
            counters = Counters(rows=rows[part], admitted=rows[part], updates=table.updates)
            digest = digest_of(checkpoint.step, fingerprints[part] % HASHES_END, counters)
            digests.setdefault(layout.blocks + part, []).append(digest)
    return {
        block: block_digest(checkpoint.step, stores, first_scalars(layout, block)).hex()
        for block, stores in digests.items()
    }
