"""Binds the host tokens of releases before format 28 to their certificates.

Such a token has only domain names. Names that were added to its certificate since then are not among them, so the
certificate's history is searched too.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from functools import partial
from itertools import takewhile

import attrs
import structlog
from msgspec.structs import replace

from acme_manager.common.errors import (
    StorageDenied,
    TokenNotFound,
)
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import CertificateAccessFilter, normalize_primary_name
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate, certificate_from_json
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.hosts.access.enrollment import HostTokenBinder
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class LegacyTokenBinder:
    """Finds the certificates of host tokens that have no bindings."""

    deps: NodeDeps
    tokens: Tokens
    binder: HostTokenBinder

    async def bind_legacy_tokens(self) -> None:
        """Limit each legacy host token to the certificates that it was created for, if they still exist.

        Raises StaleVersion and storage errors.
        """
        unbound_tokens = defaultdict[str, list[Token]](list)  # by owner
        async for token in CooperativeIterator(self.tokens.list_tokens()):
            if _is_unbound_host_token(token):
                unbound_tokens[token.username].append(token)
        for owner, tokens in unbound_tokens.items():
            certificates_by_pattern = defaultdict[str, list[Certificate]](list)  # by the domain pattern in their tokens
            async for certificate in CooperativeIterator(self.deps.state.certificates.records_of_owner(owner)):
                certificates_by_pattern[normalize_primary_name(certificate).replace("*", "[*]")].append(certificate)
            async for token in CooperativeIterator(tokens):
                candidates = [
                    certificate for domain in token.domains for certificate in certificates_by_pattern[domain]
                ]
                refs = [
                    candidate.ref
                    for candidate in candidates
                    if await self._covers_current_or_past_names(token.write_access, candidate)
                ]
                if refs:
                    with suppress(TokenNotFound):  # the token has just been revoked
                        await self.binder.bind_token(token, partial(Token.with_added_certificates, refs=refs))
                        _log.info(
                            "a host token from an earlier release now grants access to the listed certificates, "
                            "instead of to any certificate with the same domain name",
                            id=token.id,
                            certificates=[ref.name for ref in refs],
                        )

    async def _covers_current_or_past_names(self, access: CertificateAccessFilter, certificate: Certificate) -> bool:
        """Return True if a token's access covers a certificate's current names, or those of an earlier version."""
        if access.covers(certificate) or not access.covers(replace(certificate, san="")):
            return access.covers(certificate)
        key = keys.build_certificate_path(self.deps.certificate_prefix, certificate.id)
        with suppress(StorageDenied):  # permission to read the history is optional
            for version in takewhile(
                lambda entry: not entry.deleted, reversed(await self.deps.storage.list_versions(key))
            ):
                value = (await self.deps.storage.get(key, version.version)).value
                with suppress(ValueError):
                    if value and access.covers(certificate_from_json(value)):
                        return True
        return False


def _is_unbound_host_token(token: Token) -> bool:
    """Return True for an enrolled host's token that has literal names, no wildcard patterns and no certificates."""
    patterns = "".join(token.domains).replace("[*]", "")
    return bool(token.rules.is_enrolled and token.domains and not token.certificates) and not set(patterns) & set("*?[")
