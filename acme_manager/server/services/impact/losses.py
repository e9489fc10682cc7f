"""Remembers what edits have taken away from certificates, so that an alert can precede the outage.

An edit needs no confirmation if its harm is uncertain, as for a name that only a script may need. The server applies
such an edit, returns its impact, and records the loss. A loss ends when the edit is undone.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from itertools import islice

import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import Unavailable
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import parse_san_leniently
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.relations import HISTORY
from acme_manager.server.services.collections.batch import WriteBatch
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.runtime.dependencies import NodeDeps

_NAME_LOSS_DURATION = timedelta(days=1)  # the server can't tell whether clients still use a name
# Every computation of the alerts evaluates all losses.
_MAX_LOSSES_PER_KIND = 100
_MAX_NAMES_PER_LOSS = 3


class LossKind(enum.StrEnum):
    """What a certificate has lost."""

    NAMES = "names"
    DNS_CREDENTIALS = "dns"


class CertificateLoss(msgspec.Struct, frozen=True, kw_only=True):
    """The `names` that a certificate has lost, or for which the certificate has lost the DNS `credentials`."""

    at: datetime
    serial: str
    names: tuple[str, ...]
    credentials: str = ""


CERTIFICATE_LOSSES = Declaration[CertificateLoss](
    kind=keys.CERTIFICATE_LOSSES,
    title="Names and DNS credentials that certificates have lost",
    entry_type=CertificateLoss,
    layout=GrowingShards(),
    sharing=ShareValues("loss/"),
    retention=Retention(
        f"Until the loss has ended and another is recorded; at most {_MAX_LOSSES_PER_KIND} of each kind"
    ),
    references=HISTORY,
    allows_batches=True,
)


class CertificateLosses:
    """The losses of one kind, by certificate key. Every node reads the losses; only the leader writes."""

    def __init__(self, deps: NodeDeps, kind: LossKind) -> None:
        self._deps = deps
        self._kind = kind
        self._records = deps.collections.open(CERTIFICATE_LOSSES)

    async def record(self, batch: WriteBatch, losses: Mapping[str, CertificateLoss]) -> None:
        """Publish new losses, and remove the losses that have ended. A certificate keeps an earlier loss that lasts."""
        active = {certificate.key: loss for certificate, loss in await self.list_active()}
        kept = dict(islice({**losses, **active}.items(), _MAX_LOSSES_PER_KIND))
        changed_keys = kept.keys() - active.keys()
        if self._kind is LossKind.NAMES:  # the alert lasts until the earlier names are back too
            for key in losses.keys() & active.keys():
                names = (*losses[key].names[: _MAX_NAMES_PER_LOSS - 1], *active[key].names)
                kept[key] = replace(losses[key], names=tuple(dict.fromkeys(names)))
                changed_keys.add(key)
        with suppress(Unavailable):  # no longer the leader; the caller still gets the impact
            for key in self._read_all().keys() - kept.keys():
                batch.remove(self._records, f"{self._kind}/{key}")
            for key in changed_keys:
                loss = replace(kept[key], names=kept[key].names[:_MAX_NAMES_PER_LOSS])
                batch.put(self._records, f"{self._kind}/{key}", loss)

    async def list_active(self) -> list[tuple[Certificate, CertificateLoss]]:
        """Return the losses that still apply, sorted by certificate key."""
        is_active = self._lacks_names if self._kind is LossKind.NAMES else self._lacks_credentials
        active = []
        async for key, loss in CooperativeIterator(sorted(self._read_all().items())):
            certificate = self._deps.state.certificates.get(key)
            if certificate is not None and is_active(certificate, loss):
                active.append((certificate, loss))
        return active

    def get_lost_credentials(self, certificate: Certificate) -> str:
        """Return the name of the DNS credentials that the current version has lost; empty if none are recorded."""
        loss = self._records.table.get(f"{self._kind}/{certificate.key}")
        return loss.credentials if loss is not None and loss.serial == certificate.serial else ""

    def _read_all(self) -> dict[str, CertificateLoss]:
        return {
            key.partition("/")[2]: loss for key, loss in self._records.table.items() if key.startswith(f"{self._kind}/")
        }

    def _lacks_names(self, certificate: Certificate, loss: CertificateLoss) -> bool:
        if abs(self._deps.clock.now() - loss.at) >= _NAME_LOSS_DURATION:
            return False
        names = parse_san_leniently(f"{certificate.domain},{certificate.san}")
        return not all(is_name_covered(names, name) for name in loss.names)

    def _lacks_credentials(self, certificate: Certificate, loss: CertificateLoss) -> bool:
        if certificate.serial != loss.serial or certificate.http_challenge:  # renewed, or no longer meant for DNS-01
            return False
        renewability = self._deps.renewability
        outlook = renewability.evaluate(certificate)
        # The certificate's own status reports a blocker.
        if outlook.blocker is not None or not (outlook.http_challenge or outlook.doubtful_names):
            return False
        rule = renewability.current_rule
        return not all(rule.can_write(loss.credentials, name, certificate.owner) for name in loss.names)
