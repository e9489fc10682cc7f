"""Chooses the private key of an order without a CSR: a new key, or the key of the current certificate."""

from __future__ import annotations

import attrs
import msgspec
import structlog
import trio

from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.custody import KeyHolder
from acme_manager.domain.certificates.keys import (
    DEFAULT_KEY_TYPE,
    PrivateKey,
    encryption_to_key_type,
    generate_private_key,
    parse_key_type,
    read_private_key,
)
from acme_manager.domain.orders.causes import REFUSED_KEY
from acme_manager.domain.renewal.directive import Directive
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.state.state import ClusterState

_log = structlog.get_logger(__name__)


class KeyDecision(msgspec.Struct, frozen=True):
    """Whether the key is kept. `reason` is a clause for people, such as `the key type changes`."""

    keep: bool
    reason: str


@attrs.frozen(eq=False, repr=False)
class KeyReusePolicy:
    """The one rule for reusing keys. Orders follow it, and the TLSA check predicts renewals with it."""

    _state: ClusterState
    _reports: HostReportRegistry
    _revoked: RevokedSerials

    async def choose_key(
        self, requested: Certificate, current: StoredCertificate | None, revoke: RevocationReason | None
    ) -> PrivateKey:
        """Return the key for an order without a CSR. `revoke` is the reason for which `current` will be revoked."""
        if (
            current is not None
            and revoke is not RevocationReason.keyCompromise
            and self._decide_for_order(requested, current.certificate).keep
        ):
            key = await self._load_reusable_key(current)
            if key:
                return key
            _log.warning(
                "the stored private key is missing, damaged or compromised and can't be reused; generating a new key. "
                "Update any TLSA records or key pins for this certificate",
                key=requested.key,
            )
        key_type = parse_key_type(requested.key_type or DEFAULT_KEY_TYPE)
        if key_type.is_slow:  # RSA can take seconds, and the library lets other threads run meanwhile
            return await trio.to_thread.run_sync(generate_private_key, key_type)
        return generate_private_key(key_type)

    async def _load_reusable_key(self, current: StoredCertificate) -> PrivateKey | None:
        """Return a certificate's stored key, or None if the key is missing, damaged or known to have leaked."""
        try:
            if self._revoked.has_leaked_key(current):
                return None
            key = await trio.to_thread.run_sync(read_private_key, current.private_key)
        except ValueError:
            return None
        return key if isinstance(key, PrivateKey) else None

    def is_pinned(self, certificate: Certificate) -> bool:
        """Return True if the certificate's settings or one of its hosts ask to keep the key."""
        return certificate.reuse_key or self.is_kept_by_host(certificate)

    def is_kept_by_host(self, certificate: Certificate) -> bool:
        """Return True if one of the certificate's hosts has `key_renewal: keep`."""
        return bool(self._find_hosts_keeping_key(certificate))

    def predict_for_renewal(self, current: Certificate) -> KeyDecision:
        """Return whether the next renewal keeps a certificate's key, whoever generated the key."""
        reason = self.find_reason_to_replace_key(current)
        if reason:
            return KeyDecision(keep=False, reason=reason)
        if current.key_holder is KeyHolder.CLIENT:
            return KeyDecision(keep=True, reason="unless the ACME client sends a new key")
        if not current.has_managed_key:
            return KeyDecision(keep=True, reason="renewals use the CSR that the host sent")
        key_type = self._state.directives.get_requirements(current).new_key_type or current.key_type
        return self._decide_for_order(msgspec.structs.replace(current, key_type=key_type), current)

    def _decide_for_order(self, requested: Certificate, current: Certificate) -> KeyDecision:
        """Return whether an order without a CSR uses the key of the certificate that it replaces."""
        hosts = self._find_hosts_keeping_key(current)
        if not (requested.reuse_key or hosts):
            return KeyDecision(keep=False, reason="key reuse is off")
        if requested.key_holder is not current.key_holder:
            return KeyDecision(keep=False, reason="the server doesn't have the current key")
        reason = self.find_reason_to_replace_key(current)
        if reason:
            return KeyDecision(keep=False, reason=reason)
        if (requested.key_type or DEFAULT_KEY_TYPE).lower() != encryption_to_key_type(current.encryption):
            return KeyDecision(keep=False, reason="the key type changes")
        if requested.reuse_key:
            return KeyDecision(keep=True, reason="key reuse is on")
        return KeyDecision(keep=True, reason=f"the agent on {hosts[0]} has 'key_renewal: keep'")

    def _find_hosts_keeping_key(self, certificate: Certificate) -> list[str]:
        """Return the hosts whose agents ask to keep the key. A host whose token was revoked has no say."""
        return [
            host.report.host
            for host, installed in self._reports.hosts_with_certificate(certificate.id)
            if installed.keep_key and any(self._state.tokens.get(sender) for sender in host.senders)
        ]

    def find_reason_to_replace_key(self, current: Certificate) -> str:
        """Return why a key must be replaced whatever the settings say, or an empty string."""
        renewal = self._state.get_renewal_state(current)
        if self._state.serials.look_up(current).is_revoked:
            return "the certificate was revoked"
        if self._state.is_key_disclosed(current):
            return "the key was exposed"
        if renewal.cause == REFUSED_KEY:
            return "the CA refused the key"
        directives = self.list_directives_replacing_key(current)
        return f"{directives[0].title} replaces the key" if directives else ""

    def list_directives_replacing_key(self, current: Certificate) -> list[Directive]:
        """Return the open directives that still require a new key for a certificate."""
        renewal = self._state.get_renewal_state(current)
        return [
            directive
            for directive in self._state.directives.open
            if directive.requires_new_keys and directive.is_pending_for(current, renewal)
        ]
