"""Makes an unbuffered Python child write complete lines. `forks.py` puts this directory on the child's path.

With `PYTHONUNBUFFERED`, `print("a", 1)` is four writes. Standard output and standard error share one log, so another
thread's warning could appear in the middle of a line that a test looks for.
"""

import io
import sys

for stream in (sys.stdout, sys.stderr):
    if isinstance(stream, io.TextIOWrapper) and stream.write_through:
        stream.reconfigure(write_through=False, line_buffering=True)
