"""Shared pytest setup: an isolated environment, deterministic randomness, and a check for leaked processes."""

from __future__ import annotations

import gc
import inspect
import logging
import os
import random
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import structlog
import trustme
from hypothesis import HealthCheck, settings
from trio._core import _run as scheduler
from trio.testing import MockClock

from acme_manager.common.observability import logs
from acme_manager.common.observability.recent_warnings import recent_warnings
from acme_manager.common.tls_probe.endpoint import EndpointProber
from acme_manager.common.tls_probe.handshake import is_ip_address
from acme_manager.domain.endpoints.address_policy import IpAddress
from tests.fakes.clock import virtual_clock
from tests.support.fork_server import forked_servers, hide_machine_from_agent
from tests.support.private_network import enter_private_network
from tests.support.program import GO_VARIABLES, PACKAGES, PATH, NotInstalled
from tests.support.server_pool import pooled_servers
from tests.support.template_cache import create_template_cache, use_template_cache

_MAX_TEMP_DIR_LENGTH = 32  # a socket path can have at most 107 bytes
_KILLED_PROCESS_EXIT_SECONDS = 10.0  # a killed process exits only when it gets the CPU
_CHARACTERS_THAT_NEED_QUOTES = frozenset(" \t\r\n=\"'")  # in a value of a log line
_MAX_YOUNG_OBJECTS_BETWEEN_TESTS = 2000
_CLOCK_FIXTURES = frozenset({"autojump_clock", "mock_clock", "forward_clock"})
_DESELECTED_LONG_CASES = pytest.StashKey[int]()
_TEMPLATE_CACHE = pytest.StashKey[str]()

# By default, pytest explains failed assertions only in test modules, and not in their helper modules.
pytest.register_assert_rewrite("tests.browser", "tests.contracts", "tests.integration", "tests.unit")

_HAS_PRIVATE_NETWORK = enter_private_network()

os.environ.update(GO_VARIABLES, PATH=PATH)
# Tests use their folders unquoted in commands, and create sockets there, whose paths must be short.
if " " in tempfile.gettempdir() or len(tempfile.gettempdir()) > _MAX_TEMP_DIR_LENGTH:
    os.environ["TMPDIR"] = tempfile.tempdir = "/tmp"

# Variables that the product, its libraries or the test servers would inherit from the caller.
_INHERITED_VARIABLE_PREFIXES = (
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

# A shared machine can be slow at any time, so examples have no deadline. Default runs use the same examples, so they
# fail only after a change. Each long run draws new examples.
_usual = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow], max_examples=20, derandomize=True)
settings.register_profile("usual", _usual)
settings.register_profile("long", _usual, max_examples=300, derandomize=False)
settings.load_profile("usual")


def _render_log_line(_logger: object, level: str, fields: structlog.typing.EventDict) -> str:
    """Render a log line in the layout of structlog's default renderer, which is slower."""
    event = fields.pop("event", "")
    traceback = fields.pop("exception", "")
    details = [f"{name}={_quote_log_value(value)}" for name, value in sorted(fields.items()) if name != "level"]
    return f"{time.strftime('%X')} [{level:9}] {event!s:30} {' '.join(details)}\n{traceback}".rstrip()


def _quote_log_value(value: object) -> str:
    is_plain_text = isinstance(value, str) and _CHARACTERS_THAT_NEED_QUOTES.isdisjoint(value)
    return str(value) if is_plain_text else repr(value)


structlog.configure(
    processors=[
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.dev.set_exc_info,
        structlog.processors.format_exc_info,
        _render_log_line,
    ]
)

# Tests create and drop whole applications. With Python's default threshold of 700 objects, garbage collection takes a
# seventh of the CPU time or more. With this threshold, most collections are those between tests.
gc.set_threshold(200_000, 10, 10)

# Both signals end the run with a report, which shows where it hangs. A shell's background job ignores SIGINT, and child
# processes would inherit that; a handler is not inherited.
for _number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(_number, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # under nohup; child processes must get the default action
    signal.signal(signal.SIGHUP, lambda _number, _frame: None)


@pytest.fixture(scope="session", autouse=True)
def isolated_environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Remove variables that affect the product, and replace the system's CAs, which each TLS context loads."""
    one_ca = tmp_path_factory.mktemp("system") / "ca.pem"
    trustme.CA().cert_pem.write_to_path(one_ca)
    with pytest.MonkeyPatch.context() as environment:
        for name in os.environ:
            if name.startswith(_INHERITED_VARIABLE_PREFIXES) or name.upper() in _PROXIES:
                environment.delenv(name)
        environment.setenv("SSL_CERT_FILE", str(one_ca))
        yield


@pytest.fixture(scope="session", autouse=True)
def no_services_of_the_machine() -> Iterator[None]:
    """Hide the machine from the agent in this process. Without a private network, the agent finds no services."""
    hide_machine_from_agent()
    with pytest.MonkeyPatch.context() as patch:
        if not _HAS_PRIVATE_NETWORK:
            patch.setattr("acme_manager.agent.verification.services.find_tcp_listeners", list)
        yield


@pytest.fixture(scope="session", autouse=True)
def no_dns_queries_for_endpoints() -> Iterator[None]:
    """Keep the names of endpoints, which are resolved when they are added, away from the machine's name servers."""
    resolve = EndpointProber.resolve

    async def resolve_locally(prober: EndpointProber, host: str) -> set[IpAddress]:
        if host != "localhost" and not is_ip_address(host):
            raise OSError("Name or service not known")
        return await resolve(prober, host)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(EndpointProber, "resolve", resolve_locally)
        yield


@pytest.fixture(autouse=True)
def seeded_randomness(request: pytest.FixtureRequest) -> None:
    """Seed `random` and Trio's scheduler from the test name, except in long runs."""
    if not request.config.getoption("--long"):
        for generator in (random, scheduler._r):
            generator.seed(request.node.name)


@pytest.fixture
def autojump_clock() -> MockClock:
    """A virtual clock that jumps to the next deadline as soon as all tasks wait."""
    return virtual_clock()


@pytest.fixture
def mock_clock() -> MockClock:
    """A virtual clock that stands still until the test calls `jump`."""
    return virtual_clock(jumps=False)


@pytest.fixture
def forward_clock() -> MockClock:
    """A clock that runs in real time, and that the test can advance with `jump`."""
    return virtual_clock(rate=1.0)


@pytest.fixture
def no_validation_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a test that runs in real time order through a mock of a hosted DNS provider without waiting a minute."""
    monkeypatch.setattr("acme_manager.server.dns.validation_delay.HOSTED_DELAY_SECONDS", 0.0)


@pytest.fixture(autouse=True)
def restored_logging(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Restore the logging configuration after each test, and keep loggers from caching it."""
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
        if log.level != level:  # setLevel clears the cache of every logger
            log.setLevel(level)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option `--long`."""
    parser.addoption("--long", action="store_true", help="also run the tests with more seeds and larger sizes")


def pytest_configure(config: pytest.Config) -> None:
    """Create the template cache. Draw more examples in a long run, including literals of the source code."""
    stack = ExitStack()
    config.add_cleanup(stack.close)
    config.stash[_TEMPLATE_CACHE] = stack.enter_context(create_template_cache())
    if config.getoption("--long"):
        settings.load_profile("long")
    else:
        # Finding the literals takes seconds in every process, and makes the examples depend on the selected tests.
        patch = pytest.MonkeyPatch()
        patch.setattr("hypothesis.internal.conjecture.providers.is_local_module_file", lambda _path: False)
        config.add_cleanup(patch.undo)


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(name: str) -> Generator[None, object, object]:
    """Fail the collection of a test function that would not run as intended."""
    collected = yield
    if isinstance(collected, list) and collected:
        _require_case_for_ci(name, collected)
        _require_clock_as_argument(name, collected[0])
    return collected


def _require_case_for_ci(name: str, cases: list[pytest.Function]) -> None:
    if all(case.get_closest_marker("long") for case in cases):
        raise pytest.Collector.CollectError(
            f"{name} would never run in CI, because all its cases are marked `long`. Remove the mark, or add a smaller "
            "case and mark only the larger cases: pytest.param(..., marks=pytest.mark.long)"
        )


def _require_clock_as_argument(name: str, case: pytest.Function) -> None:
    """Reject a clock that only a fixture or a marker requests, because pytest-trio silently ignores such a clock."""
    clocks = _CLOCK_FIXTURES.intersection(case.fixturenames)
    if clocks and clocks.isdisjoint(inspect.signature(case.function).parameters):
        raise pytest.Collector.CollectError(
            f"{name} would run on the real clock. Add `{min(clocks)}` to the arguments of the test function."
        )


@pytest.hookimpl(trylast=True)  # after `-k` and `-m`, so that only selected cases are counted
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the tests marked `long` unless `--long` is given."""
    if not config.getoption("--long"):
        left_out = [item for item in items if item.get_closest_marker("long")]
        config.hook.pytest_deselected(items=left_out)
        config.stash[_DESELECTED_LONG_CASES] = len(left_out)
        items[:] = [item for item in items if not item.get_closest_marker("long")]


def pytest_sessionstart(session: pytest.Session) -> None:
    """Stop the run on SIGTERM, even if a server in this process turns the KeyboardInterrupt into HTTP status 500."""

    def interrupt(_number: int, _frame: object) -> None:
        session.shouldstop = "interrupted by SIGTERM, which may have failed the last test"
        raise KeyboardInterrupt

    signal.signal(signal.SIGTERM, interrupt)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Share compiled templates, and keep the garbage collector from going through all tests and libraries again."""
    if "acme_manager.server.web.rendering.templates" in sys.modules:
        use_template_cache(session.config.stash[_TEMPLATE_CACHE])
    gc.freeze()


def pytest_runtest_logfinish() -> None:
    """Collect garbage between tests, when a single pass frees a test's objects and they are still in the CPU caches."""
    young_objects, *_ = gc.get_count()
    if young_objects > _MAX_YOUNG_OBJECTS_BETWEEN_TESTS:
        gc.collect(1)


@pytest.fixture(scope="session", autouse=True)
def shared_server_processes(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Fork the product's programs from a preloaded process, and reuse test servers between tests."""
    with forked_servers(pytestconfig.stash[_TEMPLATE_CACHE]), pooled_servers(tmp_path_factory.mktemp("kept")):
        yield


def pytest_exception_interact(node: pytest.Item | pytest.Collector, call: pytest.CallInfo[object]) -> None:
    """Stop the run on KeyboardInterrupt, which Trio wraps in a group that would fail only one test."""
    error = call.excinfo.value if call.excinfo else None
    if isinstance(error, BaseExceptionGroup) and error.subgroup(KeyboardInterrupt):
        node.session.shouldstop = "interrupted"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup() -> Generator[None, object, object]:
    """Skip a test whose fixtures need a program that is not installed."""
    return (yield from _skip_if_program_missing())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None, object, object]:
    """Skip a test that needs a program which is not installed."""
    return (yield from _skip_if_program_missing())


def _skip_if_program_missing() -> Generator[None, object, object]:
    """Turn a missing program into a skip, and keep the reason of skips that pytest-trio would drop from a group."""
    try:
        return (yield)
    except (Exception, pytest.skip.Exception) as error:
        for cause in _flatten_errors(error):
            if isinstance(cause, FileNotFoundError) and cause.filename in PACKAGES:
                pytest.skip(str(NotInstalled(cause.filename)))
            if isinstance(cause, NotInstalled):
                pytest.skip(str(cause))
            if isinstance(cause, pytest.skip.Exception) and cause.msg:
                raise cause from None
        raise


def _flatten_errors(error: BaseException | None) -> Iterator[BaseException]:
    """Yield all errors in a group, or in the context of a pytest-trio skip, innermost first."""
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            yield from _flatten_errors(member)
    elif error is not None:
        if isinstance(error, pytest.skip.Exception):
            yield from _flatten_errors(error.__context__)
        yield error


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int) -> None:
    """Explain deselected long cases. After a failure, print free disk space and load, which errors rarely reveal."""
    long_cases = terminalreporter.config.stash.get(_DESELECTED_LONG_CASES, 0)
    if long_cases:
        terminalreporter.write_line(f"Add --long to run the selected cases that are marked `long`: {long_cases}")
    if exitstatus == pytest.ExitCode.TESTS_FAILED:
        folder = tempfile.gettempdir()
        free_megabytes, load = shutil.disk_usage(folder).free / 1e6, os.getloadavg()[0]
        terminalreporter.write_line(
            f"{free_megabytes:.1f} MB are left in {folder}; load {load:.1f} on {os.cpu_count()} processors"
        )


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Fail the run when a test has left a process behind."""
    deadline = time.monotonic() + _KILLED_PROCESS_EXIT_SECONDS
    while any(map(_command, _children())) and time.monotonic() < deadline:
        time.sleep(0.1)
    # Once a plugin has run here, this process adopts the orphans of killed programs. Zombies among them don't count.
    leaked = {pid: command for pid in _children() if (command := _command(pid))}
    if leaked:
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
        print(f"\nERROR: processes were left behind: {leaked}")  # noqa: T201 pytest shows it


def _children() -> list[int]:
    tasks = Path("/proc/self/task").glob("*/children")
    return [int(pid) for task in tasks for pid in task.read_text().split()]


def _command(pid: int) -> str:
    """Return the command line of a process, or an empty string if the process has exited."""
    return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace").strip()
