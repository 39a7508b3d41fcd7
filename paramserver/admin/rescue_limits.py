"""Finds the latest moment that all groups of a model have reached (W11 rescued-state-existed).

The surviving logs may end at different times, and their entries have no timestamps. However, every push and every edit
of rows is sent to all groups. A group is therefore not ahead of the others if they all have its last change. This
module drops changes from the end of each log until that holds for every group.

For example, group 1 has the edits A, B, C and group 2 has A, B. Group 1 then stops after B.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from paramserver.admin.rescue_replay import Edit, Limit, Push, ReplayedGroup


class NoCommonMoment(Exception):
    """A snapshot of one group has a change that another group lacks. The text says which kind."""


class CommonMoment:
    """One model's changes in the groups, after a replay without limits.

    `step` is the version at which a synchronous model is saved. The constructor raises `NoCommonMoment`.
    """

    def __init__(self, model: int, groups: Iterable[ReplayedGroup], step: int) -> None:
        own = [group for group in groups if model in group.shards]
        self._step = step
        self._histories = {group.group: group.histories[model] for group in own}
        self._kept = {group: list(history.changes) for group, history in self._histories.items()}
        self._edits = {
            group: {*history.snapshot_edits.recent, *(one.edit_id for one in _edits_in(history.changes))}
            for group, history in self._histories.items()
        }
        """The IDs of the edits that each group keeps."""
        self._edits_by_step = {
            *(one for history in self._histories.values() for one in history.snapshot_edits.recent),
            *(one.edit_id for changes in self._kept.values() for one in _edits_in(changes) if one.version <= step),
        }
        """The IDs of the edits that began before the model left `step`."""
        blocks = [
            (group.group, group.shards[model].info.block_at(index), block.clocks)
            for group in own
            for index, block in enumerate(group.shards[model].block_versions)
        ]
        self._row_of = {block: row for row, (_, block, _) in enumerate(blocks)}
        self._group_of_row = np.array([group for group, _, _ in blocks])
        self._clocks = np.array([clocks for _, _, clocks in blocks], np.int64)
        """One row per block, and one column per rank. A synchronous model has no columns."""
        self._asynchronous = bool(self._clocks.size)
        views = [group.shards[model].info.view for group in own]
        same_view = all(view == views[0] for view in views)
        self._fenced = np.array([same_view and not epoch for epoch in views[0].lease_epochs])
        """For each rank, whether all groups know that it has no worker, so that its clocks are final."""
        while ahead := [group for group in self._kept if self._why_ahead(group)]:
            for group in ahead:
                self._roll_back(group)

    @property
    def limit(self) -> Limit:
        changes = {group: len(kept) for group, kept in self._kept.items() if self._dropped_in(group)}
        if not self._asynchronous:
            return Limit(self._step, changes)
        return Limit(int(self._clocks.sum(axis=1).min()), changes, tuple(self._clocks.min(axis=0).tolist()))

    @property
    def dropped(self) -> list[Push | Edit]:
        """The changes that the limit leaves out."""
        return [change for group in self._kept for change in self._dropped_in(group)]

    def _dropped_in(self, group: int) -> list[Push | Edit]:
        return self._histories[group].changes[len(self._kept[group]) :]

    def _roll_back(self, group: int) -> None:
        while why := self._why_ahead(group):
            if not self._kept[group]:
                raise NoCommonMoment(f"the snapshot of group {group} has {why} that another group lacks")
            change = self._kept[group].pop()
            if isinstance(change, Push):
                self._clocks[self._row_of[change.block], change.rank] = change.step
                self._fenced[change.rank] = False
            else:
                self._edits[group].discard(change.edit_id)

    def _why_ahead(self, group: int) -> str:
        """Return what the group has and another group lacks, or an empty string."""
        last = self._last_change(group)
        if isinstance(last, Edit) and not self._is_everywhere(last):
            return "a write or deletion of rows"
        if isinstance(last, Push) and self._clocks[:, last.rank].min() <= last.step:
            return "pushes"
        return "pushes" if self._asynchronous and self._has_too_many_pushes(group) else ""

    def _has_too_many_pushes(self, group: int) -> bool:
        """Return whether the group's incomplete pushes cannot be shown to have been incomplete at the same time."""
        incomplete = self._clocks[self._group_of_row == group].max(axis=0) - self._clocks.min(axis=0)
        if incomplete.max() > 1:  # A rank has at most one (Y2 half-a-push).
            return True
        # In a log, the complete push at the end has overtaken them. A snapshot does not record the order of pushes.
        return not self._kept[group] and int(incomplete[~self._fenced].sum()) > 1

    def _last_change(self, group: int) -> Push | Edit | None:
        if self._kept[group]:
            return self._kept[group][-1]
        edits = self._histories[group].snapshot_edits
        return Edit(edits.recent[-1], edits.version) if edits.recent else None

    def _is_everywhere(self, edit: Edit) -> bool:
        """Return whether all groups have the edit, or a step that followed it."""
        complete_steps = int(self._clocks.min(axis=0).sum()) if self._asynchronous else self._step
        if edit.version < complete_steps:
            return True
        in_time = self._asynchronous or edit.edit_id in self._edits_by_step
        return in_time and all(edit.edit_id in edits for edits in self._edits.values())


def _edits_in(changes: Iterable[Push | Edit]) -> list[Edit]:
    return [change for change in changes if isinstance(change, Edit)]
