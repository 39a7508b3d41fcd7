"""The `paramserver` command and its subcommands.

This package is the top layer, so it may import every other package. A subcommand imports slow modules, such as gRPC and
NumPy, only inside the function that needs them. That keeps the startup time below 300 ms.

Read the modules in this order:

- `entry` lists the subcommands, runs the requested one and reports its errors. `codes` defines the exit codes.
- `flags` parses the command line, and `settings` reads the same options from the environment and from a TOML file.
- `text`, `show` and `output` format tables, display training progress and handle closed pipes.
- `server`, `worker`, `serve`, `launch` and `demo` run processes. The `launcher` package implements `launch`.
- `status`, `health`, `nodes`, `groups`, `rebalance`, `tokens` and `backup` administer a cluster. `changes` holds their
  shared code.
- `models`, `export`, `weights` and `locks` are commands built on the client library.
- The `wal_*` modules and `snapshot_verify` work directly on a server's data directory, which `folder` opens.
- The `chaos*` and `sim_*` modules run fault injection and the simulator.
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
