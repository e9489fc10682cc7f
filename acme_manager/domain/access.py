"""The access filter, which decides which certificates a caller may see or change."""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection

import attrs

from acme_manager.domain.certificate import OWNER, Certificate, is_own
from acme_manager.domain.names import is_plain, parse_identifier, parse_san
from acme_manager.domain.patterns import ending_of, matches, outside
from acme_manager.errors import InvalidRequest

_MOST_VERDICTS = 20_000  # per list of patterns


@functools.lru_cache(maxsize=256)
def _verdicts(patterns: tuple[str, ...]) -> Callable[[str, str], bool]:
    """Return a function that checks whether the patterns cover all names in a certificate's `domain` and `san`.

    Results are cached, because certificate lists are filtered often.
    """

    @functools.lru_cache(_MOST_VERDICTS)
    def covers_all_names(domain: str, san: str) -> bool:
        try:
            values = [identifier.value for identifier in (parse_identifier(domain), *parse_san(san))]
        except InvalidRequest:  # written by another program: no pattern covers invalid names
            values = [""]
        return not outside(values, patterns)

    return covers_all_names


@attrs.frozen
class Access:
    """Selects the certificates of one owner, or of all owners if `owner` is None.

    With patterns, a certificate is included only if they cover all of its names. This server's own certificates are
    included only if `own` is set. With `keys`, exactly the certificates with these keys are included, whatever their
    current names are.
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
        """Whether the filter may exclude some certificates of its owner."""
        return bool(self.domains or self.issuers or self.keys) or self._without_own

    @property
    def _without_own(self) -> bool:
        return self.owner == OWNER and not self.own

    @property
    def endings(self) -> Collection[str]:
        """The suffixes of which each included primary name has one. A suffix may be empty. Does not apply to `keys`."""
        return set(map(ending_of, self.domains)) or {""}

    def covers(self, certificate: Certificate) -> bool:
        """Return True if the filter includes the certificate."""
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
    """Return the primary name in the form that patterns are compared with; empty if the name is invalid."""
    if is_plain(certificate.domain):
        return certificate.domain.lower()
    try:
        return parse_identifier(certificate.domain).value.lower()
    except InvalidRequest:
        return ""
