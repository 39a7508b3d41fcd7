"""Implements `paramserver chaos report`, which converts the JSON result of a chaos run into one HTML page.

This module handles the two files and their errors. `paramserver.lab.chaos` parses the result and renders the page.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

from paramserver.cli import codes, flags, paths
from paramserver.cli.codes import CommandError
from paramserver.cli.flags import Flag

DESCRIPTION = (
    "Render the result of `paramserver chaos run` as one HTML file, with tables and charts of throughput and stalls. "
    "The charts need matplotlib: pip install 'paramserver[lab]'."
)
EPILOG = "example:\n  paramserver chaos report results/chaos.json --html report.html\n"
FLAGS = (
    Flag("RESULT", "the JSON file of a run", flags.path, required=True),
    Flag("--html", "the HTML file to write", flags.path, metavar="FILE", required=True),
)


def run(values: flags.Values, problems: list[str]) -> int:
    flags.raise_problems(problems, "chaos report")
    from paramserver.common.textfiles import TextFileError, read_text
    from paramserver.lab.chaos.report.write import write
    from paramserver.lab.chaos.result import ResultError, from_json

    source, target = Path(values["RESULT"]), Path(values["html"])
    try:
        result = from_json(json.loads(read_text(source)))
    except TextFileError as error:
        raise CommandError(f"{source}: {error}", "pass the chaos.json of a run", code=codes.USAGE) from None
    except (ResultError, ValueError, RecursionError) as error:
        hint = "pass a chaos.json written by this version's `paramserver chaos run --out DIR`"
        raise CommandError(f"{source}: not a result of a chaos run: {error}", hint, code=codes.USAGE) from None
    with paths.writing(target):
        if target.exists() and target.samefile(source):
            raise CommandError(
                f"--html {target}: would overwrite the input file", "choose another file", code=codes.USAGE
            )
        missing = write(result, target)
    if missing:
        print(missing, file=sys.stderr)
    print(target)
    return codes.OK
