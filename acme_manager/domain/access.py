"""The access filter, which decides which certificates a caller may see or change."""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection

import attrs

from acme_manager.domain.certificate import OWNER, Certificate, is_own
from acme_manager.domain.names import is_plain, parse_identifier, parse_san
from acme_manager.domain.patterns import ending_of, matches, outside
from acme_manager.errors import InvalidRequest

_MOST_VERDICTS = 20_000  # kept for each list of patterns


@functools.lru_cache(maxsize=256)
def _verdicts(patterns: tuple[str, ...]) -> Callable[[str, str], bool]:
    """Return whether patterns cover all names of a certificate, by its `domain` and `san`.

    That is remembered, as lists are looked through often.
    """

    @functools.lru_cache(_MOST_VERDICTS)
    def covered(domain: str, san: str) -> bool:
        try:
            values = [one.value for one in (parse_identifier(domain), *parse_san(san))]
        except InvalidRequest:  # written by another program: nothing covers names that can't be read
            values = [""]
        return not outside(values, patterns)

    return covered


@attrs.frozen
class Access:
    """An owner's certificates, or (None) those of all owners. With patterns, only those which they cover entirely.

    This server's own certificates are included only if `own` is set. With `keys`, it includes exactly the certificates
    that have these, whatever their names are by now.
    """

    owner: str | None = None
    domains: tuple[str, ...] = ()  # each of the certificate's names must match one
    issuers: tuple[str, ...] = ()
    own: bool = False
    keys: tuple[str, ...] = ()
    _names: Callable[[str, str], bool] = attrs.field(
        default=attrs.Factory(lambda self: _verdicts(self.domains), takes_self=True), init=False, eq=False, repr=False
    )

    @property
    def limited(self) -> bool:
        """Whether it may not include everything that its owner has."""
        return bool(self.domains or self.issuers or self.keys) or self._without_own

    @property
    def _without_own(self) -> bool:
        return self.owner == OWNER and not self.own

    @property
    def endings(self) -> Collection[str]:
        """What the main names that it covers end with: one of these, of which one may be empty. Not for `keys`."""
        return set(map(ending_of, self.domains)) or {""}

    def covers(self, certificate: Certificate) -> bool:
        """Return whether it includes a certificate."""
        if self.keys:
            return certificate.key in self.keys
        return (
            (self.owner is None or certificate.owner == self.owner)
            and (not self.issuers or matches(certificate.issuer, self.issuers))
            and (not self.domains or self._names(certificate.domain, certificate.san))
            and not (self._without_own and is_own(certificate))
        )


EVERYTHING = Access()


def compared_name(certificate: Certificate) -> str:
    """Return the main name as it is compared with patterns; empty if it can't be read."""
    if is_plain(certificate.domain):
        return certificate.domain.lower()
    try:
        return parse_identifier(certificate.domain).value.lower()
    except InvalidRequest:
        return ""
