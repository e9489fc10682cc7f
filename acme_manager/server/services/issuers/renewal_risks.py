"""Finds what a change does to a certificate's renewal, by evaluating the renewability rule before and after."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import attrs
import msgspec
import trio

from acme_manager.common.config.dns_provider_forms import DNS_PROVIDER_FORMS
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.health.condition import BlockingSetting
from acme_manager.server.services.issuers.dns_status import DnsStatusRecords
from acme_manager.server.services.issuers.renewability import RenewabilityRule, RenewalOutlook
from acme_manager.server.services.issuers.renewability_monitor import RenewabilityMonitor

_LOOKUP_BUDGET_SECONDS = 3.0  # for a whole preview


class RenewalRisk(msgspec.Struct, frozen=True, kw_only=True):
    """Why a renewal will fail, or may fail, after a change.

    `lost_names` has the records or zones that each set of DNS credentials no longer writes for the certificate.
    """

    certificate: Certificate
    reason: str
    is_certain: bool
    lost_names: Mapping[str, Sequence[str]]


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RenewalComparison:
    """Compares renewals under two rules. Create one comparison for each preview."""

    monitor: RenewabilityMonitor
    dns_status: DnsStatusRecords
    before: RenewabilityRule
    after: RenewabilityRule
    _lookup_deadline: float = attrs.field(factory=lambda: trio.current_time() + _LOOKUP_BUDGET_SECONDS, init=False)

    async def find_risk(self, certificate: Certificate, issuer: str) -> RenewalRisk | None:
        """Return what the change does to a renewal at an issuer, after looking up CNAME records if time is left."""
        risk = self._compare(certificate, issuer)
        if risk is None or trio.current_time() >= self._lookup_deadline:
            return risk
        outlooks = [rule.evaluate(certificate, issuer) for rule in (self.before, self.after)]
        with trio.move_on_at(self._lookup_deadline):
            await self.monitor.look_up_delegations({name for outlook in outlooks for name in outlook.uncovered_names})
        return self._compare(certificate, issuer)

    def _compare(self, certificate: Certificate, issuer: str) -> RenewalRisk | None:
        old = self.before.evaluate(certificate, issuer)
        new = self.after.evaluate(certificate, issuer)
        loses_issuer = new.blocker is not None and new.blocker.setting is BlockingSetting.MISSING_ISSUER
        if old.blocker is not None and not loses_issuer:
            return None
        lost_names = self._find_lost_names(old, new, certificate.owner)
        is_deletion = any(name not in self.after.config.dns_credentials for name in lost_names)
        if is_deletion and new.blocker is not None and new.blocker.setting is BlockingSetting.DNS_CREDENTIALS:
            reason = "no usable DNS credentials cover all names"  # one text, so that certificates are listed together
        elif new.blocker is not None:
            reason = new.blocker.reason
        elif new.http_challenge not in {"", old.http_challenge}:
            reason = "the challenge changes, and the CA must then reach this server under each name"
        elif new.doubtful_names and (lost_names or not set(new.doubtful_names) <= set(old.doubtful_names)):
            reason = "no usable DNS credentials cover all names, unless CNAME records delegate the challenges"
        elif lost_names:
            reason = "the other DNS credentials for the zone are untested, or write to another service"
        else:
            return None
        return RenewalRisk(certificate=certificate, reason=reason, is_certain=bool(new.blocker), lost_names=lost_names)

    def _find_lost_names(self, old: RenewalOutlook, new: RenewalOutlook, owner: str) -> dict[str, list[str]]:
        used = [(credentials, name) for name, writers in old.writers.items() for credentials in writers]
        if old.doubtful_names:
            used += self.before.iter_usable_zones(old.dns_provider, owner)
        lost_names: dict[str, list[str]] = {}
        for credentials, name in used:
            if self.after.can_write(credentials, name, owner):
                continue
            if not any(self._can_replace(other, credentials) for other in new.writers.get(name, ())):
                lost_names.setdefault(credentials, []).append(name)
        return lost_names

    def _can_replace(self, replacement_name: str, name: str) -> bool:
        """Return True if the replacement works, and writes to the same service. Two services may share no data."""
        credentials = self.before.config.dns_credentials[name]
        replacement = self.after.config.dns_credentials[replacement_name]
        form = DNS_PROVIDER_FORMS.get(credentials.provider)
        status = self.dns_status.get_status(replacement_name)
        if form is None or replacement.provider != credentials.provider or status is None or not status.ok:
            return False
        return all(
            replacement.env.get(field.name) == credentials.env.get(field.name) for field in form.fields if field.address
        )
