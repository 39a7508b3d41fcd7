"""Runs the `paramserver` command as `python -m paramserver`."""

import sys

from paramserver.cli import main

if __name__ == "__main__":
    sys.exit(main())
