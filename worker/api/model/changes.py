"""Lets exactly one of the workers that open a model apply its changes, while the others wait (T10 changes-once)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass

from paramserver.common.conditions import BUSY
from paramserver.common.names import NAME_CHARACTERS_MAX
from paramserver.errors import FailedPrecondition, NotFound
from paramserver.model.history import Declared
from paramserver.model.spec import ModelSpec
from paramserver.worker.checkpoint.change import Revision, revision_for, warn_not_reset
from paramserver.worker.checkpoint.change_copy import apply_change
from paramserver.worker.checkpoint.load import GIVE_UP_TIMEOUT_S
from paramserver.worker.checkpoint.save import Saver
from paramserver.worker.cluster.catalogue import CHANGE_POLL_S, Description
from paramserver.worker.cluster.locks import Claim
from paramserver.worker.push.initial_values import Initial, RunInThread
from paramserver.worker.tables.edits import RowEditor
from paramserver.worker.tables.loading import InitialRows
from paramserver.worker.tables.names import full_name, places


@dataclass
class ModelChanger:
    """Changes the model of one call to `Client.model`. `trains` returns whether this client has a rank in a model."""

    editor: RowEditor
    new_saver: Callable[[], Saver]
    trains: Callable[[Description], bool]
    changes: Sequence[Declared]
    aside: RunInThread
    state: str = ""
    """A description of the current activity, for timeout messages."""
    _changed: bool = False

    async def opened(
        self, asked: ModelSpec, initial: Initial | None, rows: InitialRows, create: Callable[[], Awaitable[Description]]
    ) -> Description:
        """Return the result of `create` once no change is due. Without `initial`, wait for another worker's change."""
        while True:
            if (due := await self._due(asked)) is None:
                self.state, found = "", await create()
                # A script with other changes may have created the model in the meantime.
                if not self.changes or revision_for(found.spec, asked, self.changes) is None:
                    break
                continue
            self.state = "another worker must apply the change: one with `initial`, such as rank 0, and the same script"
            if initial is not None:
                async with self._turn(asked.name) as turn:
                    due = await self._due(asked)
                    if due is None or (not due[0].replacing and await self._applied(*due, initial, rows, turn)):
                        continue
            await asyncio.sleep(CHANGE_POLL_S)
        if found.spec.history is None and not self._changed:
            tables = places(asked.tables)
            removed = [name for one in self.changes for name in one.remove if full_name(name, tables) in tables]
            warn_not_reset(asked.name, {*removed, *(name for one in self.changes for name in one.fresh)})
        return found

    async def _due(self, asked: ModelSpec) -> tuple[Description, Revision] | None:
        try:
            found = await self.editor.catalogue.describe(asked.name) if self.changes or asked.tables else None
        except NotFound:
            return None
        if found is None or not found.open or (revision := revision_for(found.spec, asked, self.changes)) is None:
            return None
        if self.trains(found):
            raise FailedPrecondition(
                f"model {asked.name!r} cannot change while this client trains it", "close it first"
            )
        return found, revision

    async def _applied(
        self, found: Description, revision: Revision, initial: Initial, rows: InitialRows, turn: Claim
    ) -> bool:
        self.state = "the change copies the model once its old workers have stopped; a large model needs more time"
        try:
            await apply_change(self.editor, self.new_saver, found, revision, initial, rows, self.aside)
        except (FailedPrecondition, NotFound) as error:
            # A save may be running, or a worker was killed during its change. After an outage, two workers may try.
            busy = error.condition in BUSY or turn.lost
            if not busy and (await self.editor.catalogue.describe(found.spec.name)).model == found.model:
                raise
            return False
        self._changed = True
        return True

    @contextlib.asynccontextmanager
    async def _turn(self, name: str) -> AsyncIterator[Claim]:
        """Hold the lock for this model's changes. It only avoids conflicts, because a change is atomic without it."""
        claim = Claim(self.editor.catalogue, f"{name}.change"[:NAME_CHARACTERS_MAX], 0)
        try:
            try:
                await claim.granted()
            except FailedPrecondition:  # An access token may cover only the model's own name.
                await (claim := Claim(self.editor.catalogue, name, 0)).granted()
            yield claim
        finally:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(GIVE_UP_TIMEOUT_S):
                    await claim.release()
