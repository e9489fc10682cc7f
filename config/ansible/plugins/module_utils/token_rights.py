"""Computes the rights of a host's token. Rights are the lists `scope`, `domains`, `issuers` and `installs`."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import product
from typing import Any

Rights = Mapping[str, Sequence[str]]
Certificate = Mapping[str, Any]


def extract_rights(token: Mapping[str, Any]) -> Rights:
    """Return a token's rights in a form that can be compared."""
    return {right: sorted(set(token.get(right) or ())) for right in ("scope", "domains", "issuers", "installs")}


def get_identity(certificate: Certificate) -> str:
    """Return a certificate's ID without the owner: its name, or `ISSUER/DOMAIN`."""
    return certificate["id"].partition("/")[2]


def match_identities(reference: str, owner: str, identities: Collection[str]) -> list[str]:
    """Return the identities that the value of `install` can mean: an ID with or without the owner, or a domain."""
    for candidate in (reference, reference.removeprefix(f"{owner}/")):
        if candidate in identities:
            return [candidate]
    return sorted(identity for identity in identities if identity.partition("/")[2] == reference.lower())


def allow_names(rights: Rights, certificates: Sequence[Certificate]) -> Rights:
    """Return the rights with the literal names and the issuers of certificates."""
    names = [name.replace("*", "[*]") for certificate in certificates for name in certificate["names"]]
    issuers = [certificate["issuer"] for certificate in certificates]
    return extract_rights(
        {**rights, "domains": [*rights["domains"], *names], "issuers": [*rights["issuers"], *issuers]}
    )


def is_subset(rights: Rights, other: Rights) -> bool:
    """Return True if `other` lists everything that `rights` lists."""
    return all(set(values) <= set(other[right]) for right, values in rights.items())


def plan_transition(
    current: Rights, declared: Rights, certificates: Sequence[Certificate], requested: Collection[str]
) -> Rights:
    """Return the rights that the token needs now. `certificates` are the host's own, as the server has them.

    If rights are only removed, the token keeps the old rights until the agent has reissued or deleted its certificates.
    Otherwise the token gets the new rights, which include reissuing the `requested` certificates that it could change
    before: the server allows that only with a certificate's present names.
    """
    outdated = [
        certificate
        for certificate in certificates
        if allow_names(current, [certificate]) == current
        and allow_names(declared, [certificate]) != declared
        and get_identity(certificate) not in {*current["installs"], *declared["installs"]}
    ]
    if not outdated or "update" not in current["scope"]:
        return declared
    if is_subset(declared, current):
        return current
    return allow_names(declared, [certificate for certificate in outdated if get_identity(certificate) in requested])


def list_undeclared_rights(planned: Rights, current: Rights, declared: Rights) -> list[str]:
    """Return the pairs of a name and an issuer that only the planned rights allow. A token allows every combination."""
    pairs = set(product(planned["domains"], planned["issuers"]))
    for rights in (current, declared):
        pairs -= set(product(rights["domains"], rights["issuers"]))
    return [f"{name.replace('[*]', '*')} from {issuer}" for name, issuer in sorted(pairs)]
