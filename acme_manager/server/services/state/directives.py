"""The port through which a feature has certificates renewed, replaced, moved or revoked ahead of schedule."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, nullcontext

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.renewal.directive import NO_REQUIREMENTS, Directive, RenewalRequirements


class DirectiveSource:
    """The open directives, and their combined effect on a certificate. This base class has no directives.

    The queries work on any node, and don't use storage.
    """

    @property
    def open(self) -> Sequence[Directive]:
        """The directives that have not ended. The result is the same object until a directive changes."""
        return ()

    def watch_changes(self, _listener: Callable[[str], None], /) -> AbstractContextManager[None]:
        """Call a listener with the ID of each directive that starts, changes or ends while the block runs."""
        return nullcontext()

    def get_requirements(self, _certificate: Certificate, /) -> RenewalRequirements:
        """Return the requirements for the renewal of this exact certificate."""
        return NO_REQUIREMENTS

    def compute_issue_time(
        self, _new: Certificate, now: int, _directive_ids: Collection[str], _replaced_version: int, /
    ) -> int:
        """Return when a new certificate counts as issued, in Unix milliseconds, which decides what still applies to it.

        The IDs are those that were open at the request. The replaced version is 0 for a first certificate.
        """
        return now


def list_open_directive_ids(source: DirectiveSource) -> tuple[str, ...]:
    """Return the IDs of the open directives. Work that starts now can't fulfill a directive that starts later."""
    return tuple(directive.id for directive in source.open)
