"""Reads the two models of a chaos run from every replica, after a fault or at the end of a stage.

These are the counting model (see `counting`) and the model that trains on handwritten digits. This module reads each
replica directly, and requests the last acknowledged version or a newer one. A replica that does not respond is reported
as a problem.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from itertools import count

from paramserver.admin import status
from paramserver.common.checksum import digest
from paramserver.lab import raw
from paramserver.lab.chaos import counting
from paramserver.lab.chaos.load import COUNTING, DIGITS, Load
from paramserver.lab.chaos.observed import Counted, Digests
from paramserver.lab.cluster import Cluster
from paramserver.processes.patience import Patience

CALL_S = 10.0
ELECTION_S = 5.0
POLL_S = 0.05


class Replicas:
    """Reads the replicas of one cluster. It caches model descriptions, and refreshes them when a group has moved."""

    def __init__(self, cluster: Cluster, load: Load) -> None:
        self._cluster = cluster
        self._load = load
        self._nodes = raw.Nodes(cluster.addresses)
        self._models: dict[str, raw.Model] = {}

    def close(self) -> None:
        self._nodes.close()

    def sample_replicas(self) -> list[str]:
        """Add the state of every replica to the observations. Return a message for each replica that is unreadable."""
        self._nodes.addresses = dict(self._cluster.addresses)
        seen = self._load.poll_records()
        counted = [worker for worker in seen.workers if worker.load == COUNTING]
        acknowledged, _ = counting.bounds([one.steps for one in counted], [one.pushed for one in counted])
        completed = max((one.steps for one in seen.workers if one.load == DIGITS), default=0)
        counts, count_problems = self._all(counting.MODEL, acknowledged[0])
        found, digit_problems = self._all(DIGITS, completed)
        now = time.monotonic()
        seen = self._load.poll_records()
        _, attempted = counting.bounds([one.steps for one in counted], [one.pushed for one in counted])
        for node, blocks in counts.items():
            total = counting.check_all([values for _, values in blocks.values()], acknowledged, attempted)
            absent = sum(version < acknowledged[0] for version, _ in blocks.values())
            seen.replicas.append(Counted(now, max(total.missing, absent), total.extra, node))
        for node, blocks in found.items():
            some = sorted(blocks)
            versions = tuple(blocks[block][0] for block in some)
            hashes = tuple(digest([blocks[block][1].tobytes()]).hex() for block in some)
            seen.digests.append(Digests(now, versions, hashes, node, tuple(some)))
        return [*count_problems, *digit_problems]

    def _all(self, name: str, least: int) -> tuple[dict[int, dict[int, tuple[int, counting.Array]]], list[str]]:
        """Return node -> block -> (version, weights) for all replicas of a model, and the errors of failed reads."""
        try:
            model = self._model(name)
        except raw.Failed as failed:
            return {}, [f"model {name}: {failed}"]
        found: dict[int, dict[int, tuple[int, counting.Array]]] = {}
        places, problems = self._places(model)
        plan = self._load.plan
        # A replica rejects the read while it lags, which is normal under a large load or on a busy machine.
        patience = Patience(CALL_S + plan.extra_s)
        for node, group in places:
            for again in count():
                try:
                    blocks = model.pull(node, group, CALL_S + plan.extra_s, min_version=least)
                except raw.Failed as failed:
                    if (again and patience.over) or failed.code not in (
                        "FAILED_PRECONDITION",
                        "UNAVAILABLE",
                        "NOT_FOUND",
                    ):
                        problems.append(f"node {node} did not serve version {least} of {name}, group {group}: {failed}")
                        break
                    time.sleep(POLL_S * min(again, 5))
                    model.describe()
                else:
                    found.setdefault(node, {}).update(blocks)
                    break
        return found, problems

    def _model(self, name: str) -> raw.Model:
        if name not in self._models:
            self._models[name] = raw.Model(self._nodes, name)
        return self._models[name]

    def _places(self, model: raw.Model) -> tuple[list[tuple[int, int]], list[str]]:
        """Return (node, group) for every voter, and an error for each group without a known leader."""
        answers = self._answers(model.groups)
        found, problems = [], []
        for group in model.groups:
            leader = status.leader_of(answers, group)
            state = leader.group(group) if leader is not None else None
            if state is None:
                problems.append(f"the replicas of group {group} are unknown, because it has no leader")
                continue
            found += [(member.node, group) for member in state.members]
        return [(node, group) for node, group in found if node in self._cluster.addresses], problems

    def _answers(self, groups: Iterable[int]) -> tuple[status.Answer, ...]:
        """Return the status of all nodes. First wait up to ELECTION_S for each group to have a leader."""
        patience = Patience(ELECTION_S)
        while True:
            answers = self._cluster.statuses()
            if all(status.leader_of(answers, group) for group in groups) or patience.over:
                return answers
            time.sleep(POLL_S)
