"""Trace and profile hooks that interrupt the code under test, and nothing else."""

import functools
import signal


def outside_timeout_checks(hook):
    """Hide from `hook` the test's own timeout check, which a timer runs between any two instructions of this thread.

    The check would shift the points that the hook counts. An exception in it would also surface at an arbitrary place,
    such as one that the test has not guarded yet.
    """
    check, running = getattr(signal.getsignal(signal.SIGALRM), "__code__", None), []

    def filtered(frame, event, argument):
        if frame.f_code is check:
            if event == "call":
                running.append(frame)
            elif event == "return":
                running.pop()
            return filtered
        return filtered if not running and hook(frame, event, argument) else None

    return filtered


def with_own_exception_state(test):
    """Run the test inside a generator, whose `sys.exception()` ends with it.

    A hook can raise where no signal can, such as at the end of an `except` block. The exception of that block then
    stays current on the thread, and a client in a later test would take it for a failure of its script.
    """

    @functools.wraps(test)
    def isolated(*arguments, **keywords):
        def run():
            yield test(*arguments, **keywords)

        list(run())

    return isolated
