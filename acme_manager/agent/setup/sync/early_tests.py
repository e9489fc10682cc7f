"""Has nginx and Apache test their configurations while `sync` still imports its code, and other processors are idle.

The command has no lock yet. An early test therefore counts only if it has passed, and no file has changed since.
"""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.agent.setup.web_servers.readings import ConfigReadings
from acme_manager.common.errors import AcmeManagerError

_UNUSED_TESTS: dict[str, tuple[ConfigReadings, Future[None]]] = {}  # by program


def has_slow_test(server: WebServerDriver) -> bool:
    """Return True for a running nginx or Apache, whose test loads every certificate."""
    return server.read_sites is not None and server.is_installed and server.is_running


def start_early_tests() -> None:
    """Start the slow tests of the configurations that are safe for root to load."""
    executor = ThreadPoolExecutor()
    for server in filter(has_slow_test, WEB_SERVERS.values()):
        with suppress(AcmeManagerError, OSError, ValueError):  # the command meets the same error, and reports it
            readings = server.require_safe_to_run(())
            _UNUSED_TESTS[server.program] = readings, executor.submit(server.test_configuration)
    executor.shutdown(wait=False)


def finish_configuration_test(server: WebServerDriver) -> None:
    """Wait for a web server's early test, and run a new test unless that test counts. Raises HostCommandFailed."""
    if server.program in _UNUSED_TESTS:
        readings, test = _UNUSED_TESTS.pop(server.program)
        if test.exception() is None and not readings.have_files_changed():  # the command has a timeout
            return
    server.test_configuration()
