"""The reasons why a generated job may not resume exactly. A message counts only if its cause is present in the job."""

import re

NOTICES = re.compile("resumes at step|left its loop without|received SIGTERM|go over gRPC")
"""The messages of every restart, and one of an overloaded machine. They report no difference."""
CHANGES = {
    "rate": r"was created with lr=0\.05, but now has lr=0\.01",
    "schedule": r"was created with gamma=0\.5, but now has gamma=0\.25",
    "batch size": r"had [36] samples per (batch|step), but now has [24]",
}
"""The changes that are made without `accept_changes`, and what their error must state."""
CAUSES = {
    **{name: (text, lambda case, name=name: case.change == name) for name, text in CHANGES.items()},
    "batch index": (r"if the loop needs the batch's index", lambda case: case.loop == "builtin_enumerate"),
    "finished run": (r"has already finished this loop", lambda case: case.failures == (99,)),
    "cycle": (r"itertools\.cycle repeats the first batches", lambda case: case.loop == "cycle"),
    "forgotten loader": (r"a restart would reset \w+", lambda case: case.forgets_loader),
    "forgotten tensors": (r"a restart would reset job,", lambda case: "forgotten" in str(case.carries)),
    "hidden state": (r"(?!)", lambda case: case.carries == "closure"),
    "object in a module": (r"a restart \w+ reset net\.2\.noise;", lambda case: case.carries == "module's generator"),
    "replaced file": (
        r"'rows' of reader (is a new|was replaced|was not stored)",
        lambda case: case.carries == "shards",
    ),
    "later module": (
        r"'best' of record is a new Sequential|'best' does not exist yet",
        lambda case: case.carries == "later module",
    ),
    "miscounted epoch": (
        r"resumes in epoch \d, but the script has set epoch \d",
        lambda case: "Hugging Face" in case.sampler and "epochs" not in case.loop,
    ),
    "changed dataset": (
        r"has changed dataset\.order, which the persistent workers",
        lambda case: (case.workers, case.extra) == ("persistent", "draws data"),
    ),
    "abandoned pass": (
        r"the persistent workers of a loader left a pass early",
        lambda case: case.workers == "persistent",
    ),
}
"""For each cause, its message and whether a job has it."""
SYMPTOM = "differs from the same step before the restart"


def named_by(message, case):
    """Return the cause that a message names. Raise AssertionError if the job does not have that cause."""
    present = [name for name, (_, has) in CAUSES.items() if has(case)]
    if present and SYMPTOM in message:
        return "different step"
    found = [name for name in present if re.search(CAUSES[name][0], message)]
    assert found, f"this message names none of the job's causes {present}: {message}"
    return found[0]
