"""Command-line options, fixtures and the timeout handler for all tests.

`--mutation NAME` reintroduces one known bug (see tests/mutations/README.md). `--rewrite-scenarios` regenerates the
expected output of the scenarios.
"""

import gc
import os
import signal
import traceback
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import FrameType

import pytest
import pytest_timeout

from paramserver.cli.blas import one_thread
from paramserver.consensus.core import dataclass

dataclass.ENFORCE_FROZEN = True

# Use one BLAS thread, as paramserver's own processes do. This must happen before NumPy is imported. On a busy machine,
# spinning BLAS threads used four times as much CPU time as the computation itself.
one_thread()

# Libraries read these variables when they are imported, and subprocesses inherit them. CONTRIBUTING.md explains each.
os.environ.update(
    AWS_EC2_METADATA_DISABLED="true",
    HF_HUB_DISABLE_TELEMETRY="1",
    LITDATA_DISABLE_VERSION_CHECK="1",
    VLLM_HOST_IP="127.0.0.1",
    VLLM_NO_USAGE_STATS="1",
)

from paramserver.processes import child as processes  # noqa: E402
from paramserver.processes.child import spawn  # noqa: E402
from paramserver.processes.patience import Patience  # noqa: E402
from tests import cpu_time, crashes, gpu, protocols, recording, sampling  # noqa: E402
from tests.mutations import catalogue  # noqa: E402
from tests.process.forks import Forks  # noqa: E402

QUICK = Path(__file__).with_name("quick.txt").read_text().split()
"""The files and directories that `make test` runs."""
CHECK_INTERVAL_S = 2.0
"""The interval between checks of a test's timeout."""
IN_A_TEST = pytest.CallInfo.from_call.__func__.__code__  # type: ignore[attr-defined]
"""The pytest code that runs fixtures and tests and catches their exceptions."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--mutation",
        metavar="NAME",
        default=None,
        help="reintroduce the bug in tests/mutations/mutation_NAME.py for this run",
    )
    parser.addoption(
        "--rewrite-scenarios", action="store_true", help="regenerate the expected output in tests/scenarios"
    )
    parser.addoption("--protocol", choices=("raft", "paxos"), help="run every test on this consensus protocol")
    parser.addoption("--no-forks", action="store_true", help="start each server and worker in a new interpreter")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "long: a sweep or a benchmark; make test-long runs it, make test does not")
    config.addinivalue_line("markers", "slow: make test-slow runs it; the default outside tests/quick.txt")
    config.addinivalue_line("markers", "rotating(count, among=None): CI runs this many cases, and the rest are long")
    config.addinivalue_line("markers", "each_value: CI runs each value of each parameter, but not each combination")
    config.addinivalue_line("markers", "new_seed(seed): a failure of this case is replayed on the parent commit")
    config.pluginmanager.register(cpu_time)
    config.pluginmanager.register(crashes)
    config.pluginmanager.register(gpu)
    config.pluginmanager.register(recording)
    let_children_receive_sigint()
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
    # Patch before the test files are imported, so that `from ... import` gives them the mutated function.
    mutation.install(patch)
    if mutation.in_subprocesses:
        patch.setenv(catalogue.VARIABLE, name)
        patch.setenv("PYTHONPATH", f"{catalogue.FOLDER / 'startup'}:{config.rootpath}", prepend=os.pathsep)


@pytest.fixture(scope="session", autouse=True)
def forked_children(request: pytest.FixtureRequest) -> Iterator[None]:
    """Starts servers, workers and their commands by forking, unless `--no-forks` is given."""
    with closing(Forks()) as forks, pytest.MonkeyPatch.context() as patch:
        if not request.config.getoption("--no-forks"):
            patch.setattr(processes, "spawn", forks.spawn)
            patch.setattr("paramserver.lab.cluster.completed", forks.completed)
        yield


@pytest.fixture(params=["raft", "paxos"])
def protocol(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Runs a test once on each consensus protocol."""
    protocols.use(request.param, monkeypatch)
    return request.param


@pytest.fixture
def scripted_protocol(protocol: str, monkeypatch: pytest.MonkeyPatch) -> str:
    """Runs a test on each consensus protocol, with Paxos ballots numbered like Raft terms."""
    protocols.count_ballots_like_terms(monkeypatch)
    return protocol


@pytest.fixture
def no_forks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Starts processes in new interpreters, for tests of imports, resident memory and garbage collection."""
    monkeypatch.setattr(processes, "spawn", spawn)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark every test outside `QUICK` as slow, so that `make test-slow` runs whatever `make test` omits."""
    if not item.nodeid.startswith(tuple(path + end for path in QUICK for end in ("/", "::"))):
        item.add_marker(pytest.mark.slow)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """This runs after the adapters have assigned their cases to devices, and before `-m` selects any."""
    sampling.apply_marks(items)


def pytest_collection_finish() -> None:
    """Exclude modules and collected tests from garbage collection, because they live until the run ends."""
    gc.freeze()


def pytest_report_header(config: pytest.Config) -> str | None:
    name = config.getoption("--mutation")
    return f"mutation: {name} (tests are expected to fail)" if name else None


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    terminalreporter.write_line(sampling.how_to_repeat())


def let_children_receive_sigint() -> None:
    """Let child processes receive SIGINT when pytest runs in the background.

    A shell starts background jobs with SIGINT ignored, and their children inherit that setting. Children do not inherit
    a handler, so a no-op handler makes only pytest ignore the signal.
    """
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, lambda _number, _frame: None)


@pytest.hookimpl
def pytest_timeout_set_timer(item: pytest.Item, settings: pytest_timeout.Settings) -> bool:
    """Start a timeout that excludes time spent waiting for a CPU, so that a busy machine does not fail tests.

    The timeout fires only inside a test or fixture. If it fired while pytest writes a report, it would abort the run.
    """
    patience = Patience(settings.timeout)

    def check_timeout(_: int, frame: FrameType | None) -> None:
        if patience.over and any(caller.f_code is IN_A_TEST for caller, _ in traceback.walk_stack(frame)):
            pytest_timeout.timeout_sigalrm(item, settings)
        signal.setitimer(signal.ITIMER_REAL, CHECK_INTERVAL_S)

    signal.signal(signal.SIGALRM, check_timeout)
    signal.setitimer(signal.ITIMER_REAL, CHECK_INTERVAL_S)
    item.cancel_timeout = lambda: signal.setitimer(signal.ITIMER_REAL, 0)  # type: ignore[attr-defined]
    return True
