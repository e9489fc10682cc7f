"""The access filter, which decides what a caller may see or change.

`CertificateAccessFilter.covers` is the only answer to "who may see this?". Other code describes its subject, and asks.
It reads the filter's fields only to choose an index.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection

import attrs

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.binding import CertificateBinding
from acme_manager.domain.access.patterns import get_pattern_literal_suffix, list_unmatched_names, matches_any_pattern
from acme_manager.domain.certificates.certificate import SERVER_OWNER, Certificate, is_server_certificate
from acme_manager.domain.certificates.names import is_plain_ascii_domain, parse_identifier, parse_san

_MAX_CACHED_MATCHES = 20_000  # per list of patterns


@functools.lru_cache(maxsize=256)
def _build_cached_name_matcher(patterns: tuple[str, ...]) -> Callable[[str, str], bool]:
    """Return a function that checks whether the patterns cover all names in a certificate's `domain` and `san`.

    Results are cached, because certificate lists are filtered often.
    """

    @functools.lru_cache(_MAX_CACHED_MATCHES)
    def covers_all_names(domain: str, san: str) -> bool:
        try:
            values = [identifier.value for identifier in (parse_identifier(domain), *parse_san(san))]
        except InvalidRequest:  # written by another program: no pattern covers invalid names
            values = [""]
        return not list_unmatched_names(values, patterns)

    return covers_all_names


@attrs.frozen
class Owner:
    """An owner as such, without any of its certificates. No restriction hides a caller's own owner."""

    owner: str


@attrs.frozen
class OwnerData:
    """Data that may concern any certificate of an owner, such as a silence, or a certificate with unknown names."""

    owner: str


@attrs.frozen
class ServedName:
    """A host name that an owner monitors, whichever certificate is served for the name."""

    owner: str
    name: str


def _drop_unrestrictive_patterns(patterns: tuple[str, ...]) -> tuple[str, ...]:
    return () if "*" in patterns else patterns


@attrs.frozen
class CertificateAccessFilter:
    """Selects the certificates of one owner, or of all owners if `owner` is None.

    With patterns, a certificate is included only if they cover all of its names. This server's own certificates are
    included only if `own` is set. With `keys`, only certificates with these keys are included. The certificates of
    `bindings` are included whatever the keys and patterns say, and those with `excluded_keys` never are.
    """

    owner: str | None = None
    domains: tuple[str, ...] = attrs.field(default=(), converter=_drop_unrestrictive_patterns)
    issuers: tuple[str, ...] = attrs.field(default=(), converter=_drop_unrestrictive_patterns)
    own: bool = False
    keys: tuple[str, ...] = ()
    bindings: tuple[CertificateBinding, ...] = ()
    excluded_keys: tuple[str, ...] = ()
    _covers_names: Callable[[str, str], bool] = attrs.field(
        default=attrs.Factory(lambda self: _build_cached_name_matcher(self.domains), takes_self=True),
        init=False,
        eq=False,
        repr=False,
    )

    @property
    def is_restricted(self) -> bool:
        """Whether the filter may exclude some certificates of its owner."""
        return (
            bool(self.domains or self.issuers or self.keys or self.excluded_keys) or self._excludes_server_certificates
        )

    @property
    def _excludes_server_certificates(self) -> bool:
        return self.owner == SERVER_OWNER and not self.own

    @property
    def domain_suffixes(self) -> Collection[str]:
        """The suffixes of which each included primary name has one. A suffix may be empty. Does not apply to `keys`."""
        return set(map(get_pattern_literal_suffix, self.domains)) or {""}

    @property
    def lookup_keys(self) -> set[str]:
        """The keys of the certificates that may be included without one of the `domain_suffixes`."""
        return {*self.keys, *(key for binding in self.bindings for key in binding.lookup_keys)} - {""}

    def find_binding(self, certificate: Certificate) -> CertificateBinding | None:
        """Return the binding that includes a certificate, if there is one."""
        for binding in self.bindings:
            if certificate.key in binding.lookup_keys and certificate.ref.uid == binding.uid:
                return binding
        return None

    def covers(self, subject: Certificate | Owner | OwnerData | ServedName) -> bool:
        """Return True if the filter includes the subject."""
        if self.owner is not None and subject.owner != self.owner:
            return False
        if isinstance(subject, Certificate):
            return self._matches_certificate(subject)
        if isinstance(subject, ServedName):
            return not self.keys and (not self.domains or matches_any_pattern(subject.name, self.domains))
        return isinstance(subject, Owner) or not self.is_restricted

    def _matches_certificate(self, certificate: Certificate) -> bool:
        if self.bindings and self.find_binding(certificate):
            return True
        if certificate.key in self.excluded_keys or (self.keys and certificate.key not in self.keys):
            return False
        return (
            (not self.issuers or matches_any_pattern(certificate.issuer, self.issuers))
            and (not self.domains or self._covers_names(certificate.domain, certificate.san))
            and not (self._excludes_server_certificates and is_server_certificate(certificate))
        )


ALL_CERTIFICATES = CertificateAccessFilter()


def normalize_primary_name(certificate: Certificate) -> str:
    """Return the primary name in the form that patterns are compared with; empty if the name is invalid."""
    if is_plain_ascii_domain(certificate.domain):
        return certificate.domain.lower()
    try:
        return parse_identifier(certificate.domain).value.lower()
    except InvalidRequest:
        return ""
