"""The methods of `Model` that read weights: `pull` and `pull_later`.

Owns what these calls check, their budgets, and where the weights go. Invariant: arrays of the caller's are filled when
all weights are there, and a call that fails does not touch them. Must not know: steps in flight, streams, leaders.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any, overload

from paramserver.worker.arguments import check_version
from paramserver.worker.calls import Calls
from paramserver.worker.concurrency import interpreter_exit
from paramserver.worker.consistency import ANY, Consistency
from paramserver.worker.device.arrays import Destination
from paramserver.worker.errors import Closed, InvalidArgument
from paramserver.worker.futures import Future
from paramserver.worker.pull.destination import BRIEF_ELEMENTS, Delivery, HeldWeights
from paramserver.worker.pull.parts import Part, Parts
from paramserver.worker.push.engine import Engine
from paramserver.worker.tensors import StagedWeights, Tensors

if TYPE_CHECKING:
    from paramserver.worker.device.spread import Spread


class ModelPull:
    """The part of `Model` that reads."""

    name: str
    _calls: Calls
    _engine: Engine
    _parts: Parts
    _closed: bool
    _spreads: dict[int, Spread]
    """By the number of the device that weights are copied to."""

    @overload
    def pull(
        self,
        tensors: Collection[str] | None = None,
        *,
        version: int | None = None,
        min_version: int | None = None,
        consistency: Consistency | None = None,
        if_newer_than: None = None,
        timeout: float | None = None,
        out: Mapping[str, Any] | None = None,
    ) -> Tensors: ...

    @overload
    def pull(
        self,
        tensors: Collection[str] | None = None,
        *,
        version: int | None = None,
        min_version: int | None = None,
        consistency: Consistency | None = None,
        if_newer_than: int,
        timeout: float | None = None,
        out: Mapping[str, Any] | None = None,
    ) -> Tensors | None: ...

    def pull(
        self,
        tensors: Collection[str] | None = None,
        *,
        version: int | None = None,
        min_version: int | None = None,
        consistency: Consistency | None = None,
        if_newer_than: int | None = None,
        timeout: float | None = None,
        out: Mapping[str, Any] | None = None,
    ) -> Tensors | None:
        """Read the weights.

        By default all blocks have the same version: `step` for a handle with a rank, and otherwise the newest that all
        blocks have. Without a quorum, or with `if_newer_than`, a replica that is behind may answer with an older one.
        With `min_version` or `consistency`, each block is read separately, so versions may differ by one during
        training, or by more if steps are faster than the pull. `Tensors.versions` lists them.

        In asynchronous training, each block is read as it is now, and includes all steps of this handle's rank.
        `version` is rejected, and `if_newer_than` returns None unless all blocks have a higher version.

        Args:
            tensors: The names of the tensors to read. The default is all. Only their blocks are sent.
            version: Read exactly this version, and wait for it if necessary. The servers keep the last two versions. It
                excludes `min_version`, `consistency` and `if_newer_than`.
            min_version: Read at least this version of every block.
            consistency: `LINEARIZABLE` or `bounded(age_ms)`. Without a quorum, the call retries until it times out.
            if_newer_than: Return None unless some block has a higher version. This check costs a few bytes per block.
            timeout: Seconds. The default is the client's timeout.
            out: A `Tensors` with the same names to fill and return, or your own float arrays by name (NumPy, CuPy or
                DLPack) to fill in addition to the result. It changes only after all weights have arrived, which needs
                memory for one more copy of the model.

        Returns:
            A float32 array of each tensor's shape, by name.

        Raises:
            Gone: The servers no longer keep the version.
            InvalidArgument: An argument is invalid.
            DeadlineExceeded: The call timed out.
            DeviceFailed: Copying to a GPU failed. Only this error leaves `out` partly overwritten.
        """
        future = self._start_pull(tensors, version, min_version, consistency, if_newer_than, timeout, out)
        return self._calls.result(future)

    @overload
    def pull_later(
        self,
        tensors: Collection[str] | None = None,
        *,
        version: int | None = None,
        min_version: int | None = None,
        consistency: Consistency | None = None,
        if_newer_than: None = None,
        timeout: float | None = None,
        out: Mapping[str, Any] | None = None,
    ) -> Future[Tensors]: ...

    @overload
    def pull_later(
        self,
        tensors: Collection[str] | None = None,
        *,
        version: int | None = None,
        min_version: int | None = None,
        consistency: Consistency | None = None,
        if_newer_than: int,
        timeout: float | None = None,
        out: Mapping[str, Any] | None = None,
    ) -> Future[Tensors | None]: ...

    def pull_later(
        self,
        tensors: Collection[str] | None = None,
        *,
        version: int | None = None,
        min_version: int | None = None,
        consistency: Consistency | None = None,
        if_newer_than: int | None = None,
        timeout: float | None = None,
        out: Mapping[str, Any] | None = None,
    ) -> Future[Tensors] | Future[Tensors | None]:
        """Start a `pull` in the background. Do not read `out` until it is done.

        Returns:
            A future of the result of `pull`.

        Raises:
            InvalidArgument: An argument is invalid. The future raises the other errors of `pull`.
        """
        return self._start_pull(tensors, version, min_version, consistency, if_newer_than, timeout, out)

    def _start_pull(
        self,
        tensors: Collection[str] | None,
        version: int | None,
        min_version: int | None,
        consistency: Consistency | None,
        if_newer_than: int | None,
        timeout: float | None,
        out: Mapping[str, Any] | None,
    ) -> Future[Any]:
        self._check()
        for field, value in (
            ("version", version),
            ("min_version", min_version),
            ("if_newer_than", if_newer_than),
        ):
            if value is not None:
                check_version(field, value)
        if version is not None and min_version is not None:
            raise InvalidArgument("both version and min_version", "pass one of them")
        if consistency is not None and not isinstance(consistency, Consistency):
            raise InvalidArgument(f"consistency {consistency!r}", "expected LINEARIZABLE or bounded(age_ms)")
        if version is not None and consistency is not None:
            raise InvalidArgument("both version and consistency", "an exact version has one value on every replica")
        if version is not None and if_newer_than is not None:
            raise InvalidArgument("both version and if_newer_than", "pass one of them")
        part = None if tensors is None else self._parts.of(tensors)
        target, delivery = self._target(out, part)
        engine = self._engine

        async def work() -> Tensors | None:
            found = await engine.pull(
                target,
                version=version,
                min_version=min_version,
                consistency=consistency or ANY,
                if_newer_than=if_newer_than,
                blocks=None if part is None else part.blocks,
            )
            return found if found is None or delivery is None else await delivery.of(found)

        return self._calls.start(work(), timeout, f"pull of {self.name!r}", engine.why)

    # --- parts

    def _check(self) -> None:
        self._calls.check()
        if self._closed:
            interpreter_exit.rest()
            raise Closed(f"model {self.name!r} is closed", "open it again with Client.model()")

    def _target(self, out: Mapping[str, Any] | None, part: Part | None) -> tuple[Any, Delivery | None]:
        """The `Target` that receives the weights, and how they get from there into the caller's `out`. No `Delivery`:
        the target itself is returned, because it is new or because the caller decodes it (`StagedWeights`)."""
        layout = self._engine.layout
        names = None if part is None else part.names
        if out is None:
            return Tensors(layout, names=names), None
        if isinstance(out, Tensors):
            same = out.whole if names is None else tuple(out) == names
            if out.flat.size != layout.elements or not same:
                raise InvalidArgument(
                    "out is not a Tensors of this model and these names",
                    "pass what pull(), push_pull() or buffer() gave",
                )
            if isinstance(out, StagedWeights):
                return out, None
            return HeldWeights(layout, out), Delivery(HeldWeights.deliver, brief=layout.elements <= BRIEF_ELEMENTS)
        wanted = [tensor for tensor in layout.spec.tensors if names is None or tensor.name in names]
        shapes = {tensor.name: tensor.shape for tensor in wanted}
        destination = Destination(out, shapes, self._spread if names is None else None)
        brief = destination.on_host and layout.elements <= BRIEF_ELEMENTS
        return Tensors(layout, names=names), Delivery(destination.filled, brief=brief)

    def _spread(self, number: int) -> Spread:
        """What copies weights to arrays on that device."""
        from paramserver.worker.device import of_number
        from paramserver.worker.device.spread import Spread

        if number not in self._spreads:
            self._spreads[number] = Spread(self._engine.layout, of_number(number).backend())
        return self._spreads[number]
