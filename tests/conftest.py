"""For all tests: what they start hears Ctrl-C, also where they run in the background; `--mutation NAME` puts one known
bug back (see tests/mutations/README.md), `--rewrite-scenarios` writes golden texts anew."""

import gc
import signal
import traceback
from collections.abc import Iterator
from contextlib import closing
from types import FrameType

import pytest
import pytest_timeout

from paramserver.cli.blas import one_thread
from paramserver.consensus.core import dataclass

dataclass.ENFORCE_FROZEN = True

# As in processes of ours. Set before NumPy is imported: threads of BLAS that wait for each other on a busy machine took
# four times the CPU time of the one that computes.
one_thread()

from paramserver.processes import child as processes  # noqa: E402
from paramserver.processes.child import spawn  # noqa: E402
from paramserver.processes.patience import Patience  # noqa: E402
from tests import protocols  # noqa: E402
from tests.mutations import catalogue  # noqa: E402
from tests.process.forks import Forks  # noqa: E402

LOOK_S = 2.0
"""How often to look whether a test's time is over."""
IN_A_TEST = pytest.CallInfo.from_call.__func__.__code__  # type: ignore[attr-defined]
"""What runs fixtures and tests, and catches what they raise."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--mutation",
        metavar="NAME",
        default=None,
        help="put the bug of tests/mutations/mutation_NAME.py back for this run",
    )
    parser.addoption(
        "--rewrite-scenarios", action="store_true", help="write what the scripts of tests/scenarios print into them"
    )
    parser.addoption("--protocol", choices=("raft", "paxos"), help="run every test on this consensus protocol")
    parser.addoption("--no-forks", action="store_true", help="start each server and worker in a new interpreter")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "long: a long seed sweep, which make test-long runs and make test leaves out")
    config.addinivalue_line("markers", "slow: takes over ten seconds; make test-slow and CI run it, make test does not")
    heed_interrupts()
    gc.set_threshold(20_000)
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    if protocol := config.getoption("--protocol"):
        protocols.use(protocol, patch)
    name = config.getoption("--mutation")
    if name is None:
        return
    try:
        mutation = catalogue.find(name)
    except KeyError as error:
        raise pytest.UsageError(error.args[0]) from None
    # Before test files are imported, so that a function they take with `from ... import` is the changed one.
    mutation.install(patch)


@pytest.fixture(scope="session", autouse=True)
def forked_children(request: pytest.FixtureRequest) -> Iterator[None]:
    with closing(Forks()) as forks, pytest.MonkeyPatch.context() as patch:
        if not request.config.getoption("--no-forks"):
            patch.setattr(processes, "spawn", forks.spawn)
        yield


@pytest.fixture(params=["raft", "paxos"])
def protocol(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Runs a test once on each consensus protocol."""
    protocols.use(request.param, monkeypatch)
    return request.param


@pytest.fixture
def scripted_protocol(protocol: str, monkeypatch: pytest.MonkeyPatch) -> str:
    """The same for a test that names terms."""
    protocols.count_ballots_like_terms(monkeypatch)
    return protocol


@pytest.fixture
def no_forks(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests of what a fork does differently: its imports, resident memory and garbage collection."""
    monkeypatch.setattr(processes, "spawn", spawn)


def pytest_collection_finish() -> None:
    """Modules and thousands of tests stay to the end, so no search for garbage need walk through them."""
    gc.freeze()


def pytest_report_header(config: pytest.Config) -> str | None:
    name = config.getoption("--mutation")
    return f"mutation: {name} (tests are expected to fail)" if name else None


def heed_interrupts() -> None:
    """A shell starts what runs in the background with SIGINT ignored, and processes inherit that. They do not inherit a
    handler: with one that does nothing the tests themselves stay deaf, and what they start is not."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, lambda _number, _frame: None)


@pytest.hookimpl
def pytest_timeout_set_timer(item: pytest.Item, settings: pytest_timeout.Settings) -> bool:
    """A test's limit counts the time in which it was not kept from running: a busy machine makes no test fail. It ends
    the test alone: raised while pytest writes a report, the error would end the whole run."""
    patience = Patience(settings.timeout)

    def look(_: int, frame: FrameType | None) -> None:
        if patience.over and any(one.f_code is IN_A_TEST for one, _ in traceback.walk_stack(frame)):
            pytest_timeout.timeout_sigalrm(item, settings)
        signal.setitimer(signal.ITIMER_REAL, LOOK_S)

    signal.signal(signal.SIGALRM, look)
    signal.setitimer(signal.ITIMER_REAL, LOOK_S)
    item.cancel_timeout = lambda: signal.setitimer(signal.ITIMER_REAL, 0)  # type: ignore[attr-defined]
    return True
