"""What holds for every test: an environment that says nothing, and no process left at the end."""

from __future__ import annotations

import gc
import logging
import os
import random
import shutil
import signal
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
import structlog
import trustme
from hypothesis import HealthCheck, settings
from trio._core import _run as scheduler
from trio.testing import MockClock

from acme_manager.observability import logs
from acme_manager.observability.recent_warnings import recent_warnings
from tests.fakes.clock import virtual_clock
from tests.parts.kept import kept_servers
from tests.parts.private_network import enter_private_network
from tests.parts.program import PACKAGES, PATH, NotInstalled
from tests.parts.zygote import forked_servers

_LONGEST_FOLDER = 32  # of 107 bytes for the path of a socket

_HAS_PRIVATE_NETWORK = enter_private_network()

os.environ["PATH"] = PATH
# Tests name their folders in commands as they are, and have sockets in them, whose paths can't be long.
if " " in tempfile.gettempdir() or len(tempfile.gettempdir()) > _LONGEST_FOLDER:
    os.environ["TMPDIR"] = tempfile.tempdir = "/tmp"

# What our program, its libraries or the programs beside it would read from whoever runs the tests.
_FOREIGN = (
    "ACME_MANAGER_",
    "VAULT_",
    "BAO_",
    "LEGO_",
    "RFC2136_",
    "DNSUPDATE_",
    "PEBBLE_",
    "SSL_CERT_",
    "REQUESTS_CA_",
)
_PROXIES = {"HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "CURL_CA_BUNDLE"}

# A shared machine may be slow at any moment, which says nothing about an example. Usual runs all have the same ones, so
# they fail only for what has changed; each long run has others, so that many see what one does not.
_usual = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow], max_examples=30, derandomize=True)
settings.register_profile("usual", _usual)
settings.register_profile("long", _usual, max_examples=300, derandomize=False)
settings.load_profile("usual")

# Unless told otherwise, it draws each traceback with all variables, which takes seconds.
_plain = structlog.dev.ConsoleRenderer(colors=False, exception_formatter=structlog.dev.plain_traceback)
structlog.configure(processors=[*structlog.get_config()["processors"][:-1], _plain])

# Tests make and drop whole applications; with Python's 700 new objects between two looks for garbage, those looks take
# a seventh of the processor time or more.
gc.set_threshold(20_000, 10, 10)

# Either ends the run with a report, so that one that hangs says where. A shell's background job is told to ignore the
# first, and so would be all that the tests start; a handler is not passed on.
for _number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(_number, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # nohup; the programs that tests start are to have their own way
    signal.signal(signal.SIGHUP, lambda _number, _frame: None)


@pytest.fixture(scope="session", autouse=True)
def silent_environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Remove variables that would change what is tested, and most of the system's CAs: each TLS context loads them."""
    one_ca = tmp_path_factory.mktemp("system") / "ca.pem"
    trustme.CA().cert_pem.write_to_path(one_ca)
    with pytest.MonkeyPatch.context() as environment:
        for name in os.environ:
            if name.startswith(_FOREIGN) or name.upper() in _PROXIES:
                environment.delenv(name)
        environment.setenv("SSL_CERT_FILE", str(one_ca))
        yield


@pytest.fixture(scope="session", autouse=True)
def no_services_of_the_machine() -> Iterator[None]:
    """Without a private network, which takes root, let the agent in this process discover no services at all."""
    with pytest.MonkeyPatch.context() as patch:
        if not _HAS_PRIVATE_NETWORK:
            patch.setattr("acme_manager.agent.verification.services.find_tcp_listeners", list)
        yield


@pytest.fixture(autouse=True)
def same_chances(request: pytest.FixtureRequest) -> None:
    """Let chance be the same in each usual run: what our code draws, and the order in which Trio runs tasks."""
    if not request.config.getoption("--long"):
        for chance in (random, scheduler._r):
            chance.seed(request.node.name)


@pytest.fixture
def autojump_clock() -> MockClock:
    """One that jumps to the next thing to happen as soon as all tasks wait."""
    return virtual_clock()


@pytest.fixture
def mock_clock() -> MockClock:
    """One that stands still until a test lets it `jump`."""
    return virtual_clock(jumps=False)


@pytest.fixture
def forward_clock() -> MockClock:
    """The real time, until a test lets it `jump` because what it has waited for has happened."""
    return virtual_clock(rate=1.0)


@pytest.fixture(autouse=True)
def logging_as_before(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Undo what a program that ran within the test did to logging. Loggers never learn its settings for good."""
    configure, before = structlog.configure, structlog.get_config()
    root = logging.getLogger()
    handlers, levels = root.handlers, {log: log.level for log in (root, *map(logging.getLogger, logs._VERBOSE_LOGGERS))}
    monkeypatch.setattr(structlog, "configure", lambda **new: configure(**new | {"cache_logger_on_first_use": False}))
    yield
    configure(**before)
    structlog.contextvars.clear_contextvars()
    recent_warnings.clear()
    root.handlers = handlers
    for log, level in levels.items():
        if log.level != level:  # as this makes all loggers forget what they know
            log.setLevel(level)


def pytest_addoption(parser: pytest.Parser) -> None:
    """`--long` adds what takes minutes and rarely finds more than the rest."""
    parser.addoption("--long", action="store_true", help="simulate whole years, and clusters a thousand times")


def pytest_configure(config: pytest.Config) -> None:
    """Draw more examples in a long run."""
    if config.getoption("--long"):
        settings.load_profile("long")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out what is marked as long, unless it is wanted."""
    if not config.getoption("--long"):
        left_out = [item for item in items if item.get_closest_marker("long")]
        config.hook.pytest_deselected(items=left_out)
        items[:] = [item for item in items if item not in left_out]


def pytest_collection_finish() -> None:
    """Keep the garbage collector from going through all tests and libraries again and again."""
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def quick_starts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Fork our programs from a process that has imported them, and use others again."""
    with forked_servers(), kept_servers(tmp_path_factory.mktemp("kept")):
        yield


def pytest_exception_interact(node: pytest.Item | pytest.Collector, call: pytest.CallInfo[object]) -> None:
    """End the run where somebody has interrupted it: out of Trio that comes in a group, as the failure of one test."""
    error = call.excinfo.value if call.excinfo else None
    if isinstance(error, BaseExceptionGroup) and error.subgroup(KeyboardInterrupt):
        node.session.shouldstop = "interrupted"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup() -> Generator[None, object, object]:
    """Skip a test whose fixtures want a program that is not installed."""
    return (yield from _skipping())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, object, object]:
    """Skip a test that wants a program which is not installed."""
    return (yield from _skipping())


def _skipping() -> Generator[None, object, object]:
    """Say why any test is skipped: out of Trio that comes in a group, and pytest-trio skips it without the reason."""
    try:
        return (yield)
    except (Exception, pytest.skip.Exception) as error:
        for found in _inner(error):
            if isinstance(found, FileNotFoundError) and found.filename in PACKAGES:
                pytest.skip(str(NotInstalled(found.filename)))
            if isinstance(found, NotInstalled):
                pytest.skip(str(found))
            if isinstance(found, pytest.skip.Exception) and found.msg:
                raise found from None
        raise


def _inner(error: BaseException | None) -> Iterator[BaseException]:
    """All errors in a group, or in that which pytest-trio has made a skipped test of; the innermost come first."""
    if isinstance(error, BaseExceptionGroup):
        for one in error.exceptions:
            yield from _inner(one)
    elif error is not None:
        if isinstance(error, pytest.skip.Exception):
            yield from _inner(error.__context__)
        yield error


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int) -> None:
    """Say how the machine does once a test has failed: a full disk rarely shows in what a program then says."""
    if exitstatus == pytest.ExitCode.TESTS_FAILED:
        folder = tempfile.gettempdir()
        left, load = shutil.disk_usage(folder).free / 1e6, os.getloadavg()[0]
        terminalreporter.write_line(
            f"{left:.1f} MB are left in {folder}; load {load:.1f} on {os.cpu_count()} processors"
        )


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Fail the run when a test has left a process behind."""
    # Orphans of programs that were killed come to us once a plugin has been run here (confined/); the ended ones among
    # them wait for nobody.
    left = {pid: command for pid in _children() if (command := _command(pid))}
    if left:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
        print(f"\nERROR: processes were left behind: {left}")  # noqa: T201 pytest shows it


def _children() -> list[int]:
    tasks = Path("/proc/self/task").glob("*/children")
    return [int(pid) for task in tasks for pid in task.read_text().split()]


def _command(pid: int) -> str:
    """Empty for one that has ended."""
    return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace").strip()
