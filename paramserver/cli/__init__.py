"""The `paramserver` command and its subcommands.

This package is the top layer, so it may import every other package. A subcommand imports slow modules, such as gRPC and
NumPy, only inside the function that needs them. That keeps the startup time below 300 ms.

The subcommands are grouped by subject: `jobs`, `cluster`, `models`, `offline` and `lab`. They share these modules:

- `entry` lists the subcommands, runs the requested one and reports its errors. `codes` defines the exit codes.
- `flags` parses the command line, `paths` checks the paths on it, and `protocol` defines `--protocol`.
- `text`, `show` and `load` format tables, training progress and traffic. `output` handles closed pipes.
- `connecting` connects to the servers, and `changes` requests and awaits a change of the cluster.
- `blas` limits matrix products to one thread, and `stop_request` defers signals until a command can clean up.
"""

from __future__ import annotations

from collections.abc import Sequence

__all__ = ["main"]


def main(argv: Sequence[str] | None = None) -> int:
    """Run one subcommand and return its exit code.

    `argv` excludes the program's name. It defaults to the arguments of this process.
    """
    from paramserver.cli.entry import run

    return run(argv)
