"""Formats the evaluation of a bundled classifier, for `worker` and `predict`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from paramserver.cli.text import escape, listing

if TYPE_CHECKING:
    from paramserver.worker.bundled.training.evaluate import Evaluation


def evaluation_fields(evaluation: Evaluation) -> dict[str, Any]:
    """Return the results for --json."""
    return {
        "accuracy": round(evaluation.accuracy, 4),
        "loss": round(evaluation.loss, 6),
        "classes": [
            {
                "class": one.label,
                **({"name": evaluation.names[one.label]} if evaluation.names else {}),
                "precision": _rounded(one.precision),
                "recall": _rounded(one.recall),
                "images": one.images,
                "taken": one.taken,
            }
            for one in evaluation.classes
        ],
    }


def evaluation_lines(evaluation: Evaluation, title: str) -> list[str]:
    """Format the results as a headline and a table. An undefined precision or recall is shown as a dash."""
    names = dict(enumerate(map(escape, evaluation.names)))
    rows = [
        (
            names.get(one.label, str(one.label)),
            _share(one.precision),
            _share(one.recall),
            str(one.images),
            str(one.taken),
        )
        for one in evaluation.classes
    ]
    lines = listing(("class", "precision", "recall", "images", "predicted"), rows)
    return [f"{title}: loss {evaluation.loss:.4f}  accuracy {evaluation.accuracy:.2%}", *lines]


def _share(value: float | None) -> str:
    return "-" if value is None else f"{value:.2%}"


def _rounded(value: float | None) -> float | None:
    return None if value is None else round(value, 4)
