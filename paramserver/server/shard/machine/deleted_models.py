"""Records which models a data group has deleted. Model ids are never reused (M1 ids-never-reused).

A deposed leader of the metadata group may send a command to create a shard long after the model was deleted. This
record prevents that command from recreating the model.

Every model with an id below `settled` has already been created in all its groups, so no such model may be created
again. Only deleted ids from `settled` upward are listed, which keeps the record small. For example, `Deleted(5, {7})`
blocks the ids 0 to 4 and 7.
"""

from __future__ import annotations

from paramserver.consensus.core.dataclass import dataclass


@dataclass(frozen=True, slots=True)
class Deleted:
    settled: int = 0
    models: frozenset[int] = frozenset()

    def has(self, model: int) -> bool:
        """Return whether this group must never create the model.

        Call this only for a model that the group does not store. An existing model may also have an id below `settled`.
        """
        return model < self.settled or model in self.models

    def and_also(self, model: int, settled: int) -> Deleted:
        bound = max(self.settled, settled)
        return Deleted(bound, frozenset(one for one in (*self.models, model) if one >= bound))


NOTHING_DELETED = Deleted()
