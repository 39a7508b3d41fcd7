"""Derives new seeds of each kind of simulation from the commit, and explains a seed that fails."""

import hashlib

from paramserver.lab.simulation import campaign
from tests import sampling
from tests.simulation import parent

SEEDS_PER_KIND = {
    campaign.LEDGER: 12,
    campaign.CHURN: 8,
    campaign.TRAINING: 4,
    campaign.SYSTEM: 4,
    campaign.RESHAPED: 4,
    campaign.KEEPING: 4,
    campaign.ELASTIC: 4,
    campaign.ROUNDS: 4,
    campaign.RECIPE: 4,
    campaign.LOCKS: 2,
    campaign.COUNTING: 4,
    campaign.TABLES: 2,
    campaign.IMPAIRED: 2,
    campaign.UNATTENDED: 2,
    campaign.STORIES: 12,
    campaign.ONLINE: 8,
}
"""Together they need about three CPU minutes on a 2 GHz Xeon. A count, unlike a time limit, can be repeated."""
ON_TRIAL = ()
"""The kinds that get no new seeds in CI, where a mistake in their checks would fail unrelated commits.

Move a kind to `SEEDS_PER_KIND` once 3,000 consecutive seeds have passed on one commit, half of them on each protocol.
"""


def new_seeds(kind, tree):
    first = int.from_bytes(hashlib.sha256(f"{tree} {kind}".encode()).digest()[:4])
    return range(first, first + SEEDS_PER_KIND[kind])


def committed_tree():
    """Return the id of the commit's files, which a rebase or a new message does not change."""
    return sampling.git("rev-parse", "HEAD^{tree}")


def protocol_of(seed):
    return "paxos" if seed % 2 else "raft"


def replay_words(kind, seed):
    return ["sim", "replay", str(seed), "--kind", kind, "--protocol", protocol_of(seed)]


def command(kind, seed):
    return " ".join(["paramserver", *replay_words(kind, seed), "--shrink"])


def explain_failure(kind, seed):
    """Run a seed. If it fails, return its shrunk case, its result on the parent commit and its command."""
    settings = {"kind": kind, "protocol": protocol_of(seed)}
    print(command(kind, seed))  # pytest also shows this after a crash or a timeout.
    report = campaign.run_one(seed, **settings)
    if report.ok:
        return ""
    shrunk = campaign.shrink_one(seed, report, **settings)
    parts = [shrunk.report.text(), shrunk.case.describe(), parent.verdict(replay_words(kind, seed))]
    return "\n\n".join([*parts, f"To repeat it, run: {command(kind, seed)}"])
