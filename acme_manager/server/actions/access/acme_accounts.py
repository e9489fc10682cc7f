"""The ACME accounts that have obtained certificates with a token's EAB credentials."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter

import msgspec

from acme_manager.common.util.paging import SortKey
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.origin import CredentialOrigin
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.server.http_server.requests.request import current_services

_issued_at = attrgetter("issued_at")


class AcmeAccountUsage:
    """An ACME account, its certificates (latest first), and their `last` download."""

    def __init__(self, account: str, certificates: Sequence[Certificate]) -> None:
        self.account = account
        self.certificates = sorted(certificates, key=_issued_at, reverse=True)
        fetches = (
            fetch
            for certificate in certificates
            for fetch in current_services().activity.fetches.latest_fetches(certificate.id)
        )
        self.last = max(fetches, key=attrgetter("at"), default=None)

    @property
    def sort_key(self) -> SortKey:
        """The place in a list: the account with the latest certificate first."""
        return -self.certificates[0].issued_at, self.account


class ActiveAcmeAccount(msgspec.Struct, frozen=True, kw_only=True):
    """An ACME account that can order with a token's permissions. `origin` is null if it is unknown."""

    account: str
    origin: CredentialOrigin | None

    @property
    def creator_label(self) -> str:
        """Who obtained the account's EAB credentials, for display."""
        return self.origin.creator if self.origin and self.origin.creator else "an unknown person"


def list_acme_accounts_using_token(token: Token) -> Sequence[AcmeAccountUsage]:
    """Return the ACME accounts that got certificates with a token's permissions, latest first."""
    accounts = current_services().acme_clients.get_account_ids_for_token(token.id)
    certificates_by_account = dict[str, list[Certificate]]()
    for certificate in current_services().certificates.actions.list(CertificateAccessFilter(token.username)):
        if certificate.acme_account in accounts:
            certificates_by_account.setdefault(certificate.acme_account, []).append(certificate)
    usages = [
        AcmeAccountUsage(account_id, account_certificates)
        for account_id, account_certificates in certificates_by_account.items()
    ]
    return sorted(usages, key=attrgetter("sort_key"))


def should_end_acme_accounts(token: Token, choice: bool | None = None) -> bool:
    """Return whether a person's request for a new secret ends a token's ACME accounts. An explicit `choice` wins.

    An account may be registered during the request, so a token counts as soon as it has EAB credentials.
    """
    if choice is not None:
        return choice
    return bool(list_active_acme_accounts(token)) or token.has_eab_credentials


def list_active_acme_accounts(token: Token) -> Sequence[ActiveAcmeAccount]:
    """Return a token's accounts that have not ended, also those without a certificate, latest first."""
    origins = current_services().acme_clients.get_active_account_origins(token.id)
    return [ActiveAcmeAccount(account=account_id, origin=origin) for account_id, origin in origins.items()]
