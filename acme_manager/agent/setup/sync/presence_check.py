"""Has the server check the names of the installed certificates while `sync` still reads the sites.

That check is the longest wait of a command without changes. Its results are used only by the same plan.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from threading import Thread

from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.journal.changes import list_bindings
from acme_manager.agent.setup.sync.model import SyncOptions
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.hosts.sync import MAX_NAMES_PER_VERIFICATION, NameResult


def list_expected_names(facts: HostFacts, options: SyncOptions) -> Sequence[str]:
    """Return the installed names that have a challenge route, unless the plan checks only some of these names."""
    installed = {name for names in facts.installed_names.values() for name in names}
    if options.site_names or len(installed) > MAX_NAMES_PER_VERIFICATION:
        return ()
    return sorted(installed.intersection(name for item in list_bindings(facts.changes) for name in item.routed_names))


class PresenceCheck:
    """Calls `check` for some names in a thread, for which an interrupted command does not wait."""

    def __init__(self, check: Callable[[Collection[str]], Mapping[str, NameResult]], names: Sequence[str]) -> None:
        self._results: Mapping[str, NameResult] = {}
        self._thread = Thread(target=self._run, args=(check, names), daemon=True)
        self._thread.start()

    def wait_for_results(self) -> Mapping[str, NameResult]:
        """Return the result for each name. Empty after a failure, so that the plan's own request reports the error."""
        self._thread.join()  # each request has a timeout
        return self._results

    def _run(self, check: Callable[[Collection[str]], Mapping[str, NameResult]], names: Sequence[str]) -> None:
        with suppress(AcmeManagerError, OSError):
            self._results = check(names) if names else {}
