"""The port through which a feature has certificates renewed, replaced, moved or revoked ahead of schedule."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, nullcontext

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.renewal.directive import NO_REQUIREMENTS, Directive, RenewalRequirements
from acme_manager.domain.request_bodies import RevocationReason


class DirectiveSource:
    """The open directives, and their combined effect on a certificate. This base class has no directives.

    The queries work on any node, and don't use storage.
    """

    @property
    def open(self) -> Sequence[Directive]:
        """The directives that have not ended. The result is the same object until a directive changes."""
        return ()

    @property
    def open_ids(self) -> tuple[str, ...]:
        """The IDs of the open directives."""
        return tuple(directive.id for directive in self.open)

    def add_listener(self, listener: Callable[[str], None]) -> None:
        """Call `listener` with the ID of each directive that starts, changes or ends."""

    def watch_changes(self, _listener: Callable[[str], None], /) -> AbstractContextManager[None]:
        """Call a listener like `add_listener`, but only while the block runs."""
        return nullcontext()

    def find_owner(self, _directive_id: str, /) -> str:
        """Return the only owner whose certificates a directive concerns, or an empty string."""
        return ""

    def get_requirements(self, _certificate: Certificate, /) -> RenewalRequirements:
        """Return the requirements for the renewal of this exact certificate."""
        return NO_REQUIREMENTS

    def get_revocation_reason(self, _old: Certificate, /) -> RevocationReason | None:
        """Return the reason with which a certificate is to be revoked after its replacement, or None."""
        return None

    def is_scheduled_for_revocation(self, _certificate: Certificate, /) -> bool:
        """Return whether a certificate is going to be revoked and deleted."""
        return False

    def compute_issue_time(
        self, _new: Certificate, now: int, _directive_ids: Collection[str], _replaced_version: int, /
    ) -> int:
        """Return when a new certificate counts as issued, in Unix milliseconds, which decides what still applies to it.

        The IDs are the `open_ids` at the time of the request. The replaced version is 0 for a first certificate.
        """
        return now

    def record_deletion(self, certificate: Certificate, *, revoked: bool) -> None:
        """Record that a deleted certificate is about to leave the shared map. Raises Unavailable."""

    def record_revocation_skipped(self, old: Certificate) -> None:
        """Record that not all predecessors of a replaced certificate were revoked. Raises OutcomeUnknown."""
