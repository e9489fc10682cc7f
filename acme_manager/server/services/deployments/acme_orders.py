"""Tells from an account's other orders whether its ACME client still works."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from datetime import datetime

import attrs

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.deployments.assumed import ClientActivity, compute_expected_order_time, judge_client_activity
from acme_manager.domain.relations import Relation
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.define
class _AccountOrders:
    """The latest orders of an account in Unix milliseconds, and the certificates that were judged by these orders."""

    last_order_at: int = 0
    new_certificate_times: dict[str, int] = attrs.field(factory=dict)  # by name, of certificates without a renewal
    judged_keys: set[str] = attrs.field(factory=set)


class AcmeOrderActivity:
    """Summarizes only the accounts with a certificate that is due. Enter `watch_changes` before use."""

    def __init__(self, deps: NodeDeps) -> None:
        self._certificates = deps.state.certificates
        self._by_account = deps.references.follow(Relation.CERTIFICATE_ORDERED_BY_ACCOUNT)
        self._summaries: dict[str, _AccountOrders] = {}
        self._summarized_accounts: dict[str, str] = {}  # by certificate key

    def watch_changes(self, listener: Callable[[str], None]) -> AbstractContextManager[None]:
        """Call `listener` with the key of each certificate whose result may have changed, while the block runs."""

        def on_certificate_changed(key: str) -> None:
            certificate = self._certificates.get(key)
            for account_id in (self._summarized_accounts.pop(key, ""), certificate.acme_account if certificate else ""):
                summary = self._summaries.pop(account_id, None)
                for judged_key in summary.judged_keys if summary else ():
                    listener(judged_key)

        return self._certificates.watch_changes(on_certificate_changed)

    def judge(self, certificate: Certificate, now: datetime) -> ClientActivity | None:
        """Return the activity of a certificate's ACME client; None without a client, or before the renewal is due."""
        validity = get_validity_period(certificate) if certificate.renewer is Renewer.CLIENT else None
        if validity is None or now < compute_expected_order_time(validity):
            return None
        orders = self._summaries.get(certificate.acme_account) or self._summarize(certificate.acme_account)
        orders.judged_keys.add(certificate.key)
        names = collect_certificate_names(certificate.domain, certificate.san)
        related_at = max((orders.new_certificate_times.get(name, 0) for name in names), default=0)
        return judge_client_activity(
            validity, from_unix_milliseconds(orders.last_order_at), from_unix_milliseconds(related_at)
        )

    def _summarize(self, account_id: str) -> _AccountOrders:
        orders = _AccountOrders()
        times = orders.new_certificate_times
        for certificate in filter(None, map(self._certificates.get, self._by_account.get_keys(account_id))):
            self._summarized_accounts[certificate.key] = account_id
            orders.last_order_at = max(orders.last_order_at, certificate.issued_at)
            if not certificate.renewal_count:
                for name in collect_certificate_names(certificate.domain, certificate.san):
                    times[name] = max(times.get(name, 0), certificate.issued_at)
        self._summaries[account_id] = orders
        return orders
