"""Models that were deleted, as a data group remembers them: an id is never used again (M1 ids-never-reused).

A command to create a shard may arrive long after its model was deleted, from a deposed leader of group 0. This record
keeps it from bringing the model back. Invariants: every model with an id below `settled` has been created in all its
groups, so if this group does not have it, it was deleted or never belonged here; from `settled` on, deleted models are
listed one by one. So the record stays small however many models come and go. Must not know: what a shard is.
"""

from __future__ import annotations

from paramserver.consensus.core.dataclass import dataclass


@dataclass(frozen=True, slots=True)
class Deleted:
    settled: int = 0
    models: frozenset[int] = frozenset()

    def has(self, model: int) -> bool:
        """Whether a model that is not here must never be created."""
        return model < self.settled or model in self.models

    def and_also(self, model: int, settled: int) -> Deleted:
        bound = max(self.settled, settled)
        return Deleted(bound, frozenset(one for one in (*self.models, model) if one >= bound))


NOTHING_DELETED = Deleted()
