"""Applies the nameConstraints of CAs to the domains and IP addresses of a certificate (RFC 5280 section 4.2.1.10).

A chain can come from any server, with thousands of names and constraints, and with many paths. So each CA is evaluated
only once, and names are encoded such that a subtree is a prefix of its members, which a binary search finds.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from ipaddress import ip_network

from cryptography import x509

from acme_manager.domain.certificates.keys import find_x509_extension, list_subject_alternative_names

_ConstrainedName = x509.DNSName | x509.IPAddress


class NameConstraintChecker:
    """Checks the names of one certificate against the CAs of any number of paths."""

    def __init__(self, leaf: x509.Certificate) -> None:
        names = (name for name in list_subject_alternative_names(leaf) if isinstance(name, _ConstrainedName))
        self._names = [(type(name), str(name.value), _encode_name(name)) for name in names]
        self._forbidden_by_ca: dict[x509.Certificate, set[str]] = {}

    def list_forbidden_names(self, cas: Iterable[x509.Certificate]) -> list[str]:
        """Return the names that any of the CAs may not certify, in the certificate's order."""
        forbidden: set[str] = set()
        for ca in cas:
            if ca not in self._forbidden_by_ca:
                self._forbidden_by_ca[ca] = set(self._iter_forbidden_names(ca))
            forbidden |= self._forbidden_by_ca[ca]
        return [text for _, text, _ in self._names if text in forbidden]

    def _iter_forbidden_names(self, ca: x509.Certificate) -> Iterator[str]:
        constraints = find_x509_extension(ca, x509.NameConstraints)
        if constraints is None:
            return
        permitted = _Subtrees(constraints.permitted_subtrees or ())
        excluded = _Subtrees(constraints.excluded_subtrees or ())
        restricted_types = {type(subtree) for subtree in constraints.permitted_subtrees or ()}
        for name_type, text, encoded in self._names:
            if encoded in excluded or (name_type in restricted_types and encoded not in permitted):
                yield text


class _Subtrees:
    """The encoded names that lie in any of several domains and networks."""

    def __init__(self, subtrees: Iterable[x509.GeneralName]) -> None:
        self._prefixes: list[str] = []  # sorted, and without nested subtrees
        for prefix in sorted(_encode_name(subtree) for subtree in subtrees if isinstance(subtree, _ConstrainedName)):
            if prefix not in self:
                self._prefixes.append(prefix)

    def __contains__(self, encoded_name: str) -> bool:
        position = bisect_right(self._prefixes, encoded_name)
        return position > 0 and encoded_name.startswith(self._prefixes[position - 1])


def _encode_name(name: _ConstrainedName) -> str:
    """Return a domain's labels from the top down, or a network's bits. The empty domain is a prefix of all domains."""
    if isinstance(name, x509.DNSName):
        labels = name.value.lower().lstrip(".").split(".") if name.value else []
        return "DNS:" + "".join(f"{label}." for label in reversed(labels))
    network = ip_network(name.value)
    bits = f"{network.network_address:b}"
    return f"IPv{network.version}:{bits[: network.prefixlen]}"
