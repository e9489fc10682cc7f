"""The binding that gives a token access to one certificate. See docs/internals/identities.md."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from acme_manager.domain.certificates.certificate import Certificate


class BindingGrant(msgspec.Struct, frozen=True, kw_only=True):
    """A migration's need for a binding. `position` is that of the certificate among the migration's selections."""

    migration_id: str
    position: int


INSTALL_COMMAND_GRANT = BindingGrant(migration_id="", position=0)
"""The need of any install command for one certificate. Such a command never withdraws its grant."""


class CertificateBinding(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A token's access to the certificate with a UID, whatever its name, issuer and DNS names become.

    - `key`, `former_key`: where to look the certificate up. A binding moves before its certificate is renamed.
    - `granted_as`: after a rename, the ID without the owner under which the certificate was granted.
    - `first_granted_as`: after another grant under a new ID, the first ID, which the host's entry may still have.
    - `issuer`, `names`: what a replacement may have. Empty if the token's patterns say that.
    - `grants`: the commands that need the binding, oldest first. Empty unless a migration has created the binding.
    """

    key: str
    uid: str
    former_key: str = ""
    granted_as: str = ""
    first_granted_as: str = ""
    issuer: str = ""
    names: tuple[str, ...] = ()
    grants: tuple[BindingGrant, ...] = ()

    @classmethod
    def for_certificate(cls, certificate: Certificate) -> CertificateBinding:
        """Return a binding that needs no patterns to recognize a replacement."""
        return cls(key=certificate.key, uid=certificate.ref.uid).with_issuer_and_names(certificate)

    def with_issuer_and_names(self, certificate: Certificate) -> CertificateBinding:
        """Return the binding that accepts a replacement with the issuer and names of this certificate."""
        return replace(self, issuer=certificate.issuer, names=tuple(map(str, certificate.identifiers)))

    def with_first_granted_id(self, previous_bindings: Iterable[CertificateBinding]) -> CertificateBinding:
        """Return a new binding with the ID under which the token first got the certificate or its predecessor."""
        for previous in previous_bindings:
            if previous.key == self.key:
                return replace(self, first_granted_as=previous.first_granted_as or previous.granted_as)
        return self

    def with_grants(self, grants: Iterable[BindingGrant]) -> CertificateBinding:
        """Return the binding with exactly these grants."""
        return replace(self, grants=tuple(dict.fromkeys(grants)))

    def with_further_grants(self, grants: Iterable[BindingGrant]) -> CertificateBinding:
        """Return the binding with later grants. A binding that no migration has created records none."""
        return self.with_grants((*self.grants, *grants)) if self.grants else self

    def withdraw_grant(self, withdrawn: BindingGrant, *, is_undone: bool) -> CertificateBinding | None:
        """Return the binding without a grant, or None if no grant is left.

        An undo also ends the grants of later commands. A host undoes its newest command first, and reports no undo
        while an earlier command still installs the certificate.
        """
        if withdrawn not in self.grants:
            return self
        index = self.grants.index(withdrawn)
        later = self.grants[index + 1 :]
        if is_undone:
            later = tuple(grant for grant in later if grant.migration_id == withdrawn.migration_id)
        remaining = (*self.grants[:index], *later)
        return self.with_grants(remaining) if remaining else None

    @property
    def granted_id(self) -> str:
        """The ID, without the owner, under which the certificate was granted."""
        return self.granted_as or self.key.partition("/")[2]

    @property
    def lookup_keys(self) -> tuple[str, ...]:
        """The keys that the certificate may have."""
        return (self.key, self.former_key) if self.former_key else (self.key,)

    def accepts_replacement(self, certificate: Certificate) -> bool:
        """Return True if a certificate has the binding's issuer, and no other than the binding's names."""
        return certificate.issuer == self.issuer and set(map(str, certificate.identifiers)) <= set(self.names)
