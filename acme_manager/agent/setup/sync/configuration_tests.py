"""Has the web servers test their configurations, while `sync` reads the host and waits for the server."""

from __future__ import annotations

from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import suppress

from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.sync.early_tests import finish_configuration_test, has_slow_test
from acme_manager.agent.setup.sync.model import SyncOptions
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.site_changes.blocks import HAPROXY
from acme_manager.agent.site_changes.model import SiteComparison
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.common.installation.host_commands import HostCommandFailed


class ConfigurationTests:
    """At most one test for each web server. Only the test commands run in the executor's threads."""

    def __init__(self, facts: HostFacts, executor: Executor) -> None:
        self._facts = facts
        self._executor = executor
        self._tests: dict[str, Future[None]] = {}  # by program
        self._counted_tests = list[tuple[WebServerDriver, Future[None]]]()  # from `start_remaining`

    def start_for_running_servers(self) -> None:
        """Start the tests of nginx and Apache before their sites are read, because a test loads every certificate."""
        for server in filter(has_slow_test, self._facts.web_servers.installed.values()):
            with suppress(OSError, ValueError):  # the comparison reports a configuration that can't be read
                self._start(server)

    def start_remaining(self, comparison: SiteComparison) -> None:
        """Test the web servers whose sites were read. A stopped web server counts only if the host has no other."""
        for name in sorted(comparison.web_servers):
            server = self._facts.web_servers.installed[name]
            if len(comparison.web_servers) > 1 and not server.is_running:
                continue
            test = self._start(server)
            if test:
                self._counted_tests.append((server, test))

    def require_success(self, comparison: SiteComparison, options: SyncOptions) -> None:
        """Raise Conflict if a web server rejects its configuration, whose sites then don't show what is served."""
        for server, test in self._counted_tests:
            try:
                test.result()  # the command has a timeout
            except HostCommandFailed as error:
                _require_certificate_files(comparison, options)
                raise Conflict(
                    f"{server.kind.name} rejects its configuration: {error}\n"
                    "Fix the configuration, and run this command again"
                ) from None

    def _start(self, server: WebServerDriver) -> Future[None] | None:
        """Return a web server's test; None if the files are outside `--root`, or if root must not load them."""
        if server.program not in self._tests:
            with suppress(AcmeManagerError):  # each edit is refused with that reason
                self._facts.web_servers.require_safe_to_run(server)
                if server.locate_main_file().is_relative_to(self._facts.places.path.absolute()):
                    self._tests[server.program] = self._executor.submit(finish_configuration_test, server)
        return self._tests.get(server.program)


def require_accepted_configurations(facts: HostFacts, comparison: SiteComparison, options: SyncOptions) -> None:
    """Run the tests now. Raises Conflict if a web server rejects its configuration."""
    with ThreadPoolExecutor() as executor:
        tests = ConfigurationTests(facts, executor)
        tests.start_remaining(comparison)
    tests.require_success(comparison, options)


def _require_certificate_files(comparison: SiteComparison, options: SyncOptions) -> None:
    """Raise Conflict if a site names a missing file, because its web server then fails every configuration test."""
    advice = "remove its TLS lines, so that the site only listens on port 80"
    if options.keeps_site_files:
        advice = "render the site without TLS until its certificate exists"
    for site in comparison.sites:
        missing = [file for file in site.foreign_files if ConfigFiles().is_missing(file)]
        if missing and site.web_server != HAPROXY:  # HAProxy's `crt` may name an alias
            raise Conflict(
                f"the web server can't load the site in {site.file}, because {missing[0]} does not exist. For a new "
                f"site, {advice}. Then run this command again"
            )
