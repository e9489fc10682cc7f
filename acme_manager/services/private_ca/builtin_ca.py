"""The built-in private CA in embedded storage: created once an issuer needs it, and maintained automatically.

Its certificates and keys are a storage record, which backups include. The PKI engine is configured from that record: it
signs certificates and CRLs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime

import attrs
import structlog
import trio
from cryptography import x509

from acme_manager.config.model import VAULT_PKI
from acme_manager.domain.offline_root import check_signed
from acme_manager.domain.private_ca import (
    authorities,
    signing,
    with_new_root,
    with_request,
    with_signed,
    with_successor,
)
from acme_manager.domain.token import ends_soon
from acme_manager.errors import IssuanceFailed
from acme_manager.ports.storage import Storage
from acme_manager.services.issuers.private_ca_roles import set_distribution_point, write_roles
from acme_manager.services.private_ca.records import CaRecords
from acme_manager.services.runtime.background_tasks import Figures
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.runtime.readiness import Findings
from acme_manager.storage.keys import HOUSE_CA
from acme_manager.storage.pki import PkiEngine
from acme_manager.storage.records import Records

_log = structlog.get_logger(__name__)
# A new CRL is built each week, and after each revocation.
_LISTS = {"expiry": "336h", "auto_rebuild": True, "auto_rebuild_grace_period": "168h"}
_EXPIRED = {"enabled": True, "tidy_cert_store": True, "tidy_revoked_certs": True}  # or they stay forever


@attrs.define(eq=False, repr=False)
class HouseCa:
    """Creates the built-in private CA, rotates its intermediate and configures its PKI engine. Runs on the leader."""

    _base: Base
    _pki: Callable[[str], PkiEngine]
    _after_set_up: Callable[[], None] = lambda: None
    _running: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _known: dict[str, tuple[str, ...]] = attrs.field(factory=dict, init=False)
    """By engine: the CA bundle, the signing intermediate, the base URL of CRLs, and the signer's ID."""

    async def run_once(self) -> Figures:
        """Create the CA certificates that are missing or will soon be needed, and configure the engines."""
        async with self._running:  # an administrator's change of the roots starts a run, too
            return await self._update()

    @property
    def _ca_records(self) -> CaRecords:
        return CaRecords(self._base.storage, self._base.prefix)

    async def _update(self) -> Figures:
        config = self._base.context.settings.config
        engine_paths = {issuer.engine for issuer in config.issuers.values() if issuer.type == VAULT_PKI}
        if config.embedded is None or not engine_paths:
            return {}
        records = house_ca(self._base.storage, self._base.prefix)
        now = self._base.clock.now()
        stored_bundle, version = await records.get()
        bundle = with_successor(stored_bundle or "", now, config.crl_base_url)
        if bundle != stored_bundle:
            await records.put(bundle, expected=version)
            _log.info(
                "created a new root or intermediate certificate for the private CA",
                certificates=len(authorities(bundle)),
            )
        if not authorities(bundle):  # the offline root has yet to sign
            return {"certificates": 0}
        signing_pem = signing(bundle, now, await self._ca_records.retired_roots())
        for engine in map(self._pki, sorted(engine_paths)):
            if self._known.get(engine.path) == (bundle, signing_pem, config.crl_base_url, await _default_of(engine)):
                await self._write_roles(engine)  # a leader of an earlier release may have replaced them
                continue
            issuer_id = await self._set_up(engine, bundle, signing_pem, config.crl_base_url)
            self._known[engine.path] = bundle, signing_pem, config.crl_base_url, issuer_id
        return {"certificates": len(authorities(bundle))}

    async def _write_roles(self, engine: PkiEngine) -> None:
        issuers = self._base.context.settings.issuers.values()
        await write_roles(engine, [issuer for issuer in issuers if issuer.engine == engine.path])

    async def _set_up(self, engine: PkiEngine, bundle: str, signs: str, crl_base_url: str) -> str:
        with suppress(IssuanceFailed):  # already mounted; if not, the next request reports the error
            mount_options = {"config": {"max_lease_ttl": "175200h"}}
            await self._pki("sys/mounts").ask("POST", engine.path, {"type": "pki", **mount_options})
        await engine.ask("POST", "config/crl", _LISTS)  # first, or the first CRLs would expire after three days
        issuer_ids = dict[str, str]()
        for authority_pem in authorities(bundle):
            response = await engine.ask("POST", "issuers/import/bundle", {"pem_bundle": authority_pem})
            issuer_ids[authority_pem] = [
                *(response.get("imported_issuers") or ()),
                *(response.get("existing_issuers") or ()),
            ][0]
        await set_distribution_point(engine, issuer_ids[signs], crl_base_url)
        await engine.ask("POST", "config/issuers", {"default": issuer_ids[signs]})
        await engine.ask("POST", "config/auto-tidy", _EXPIRED)
        await self._write_roles(engine)
        await self._ca_records.announce_change()
        self._after_set_up()
        self._base.context.issuers_changed.ring()
        return issuer_ids[signs]


def house_ca(storage: Storage, prefix: str) -> Records[str]:
    """Return the storage record of the built-in CA, which holds the PEM bundle of domain/private_ca.py."""
    return Records(storage, prefix, HOUSE_CA, lambda record: str(record["pem"]), lambda pem: {"pem": pem})


async def request_intermediate(storage: Storage, prefix: str) -> str:
    """Generate a key for a new intermediate, and return its CSR (PEM), to be signed by an offline root."""
    records = house_ca(storage, prefix)
    stored_bundle, version = await records.get()
    bundle, request = with_request(stored_bundle or "")
    await records.put(bundle, expected=version)
    return request


async def use_intermediate(storage: Storage, prefix: str, signed: str, now: datetime) -> Sequence[str]:
    """Store an intermediate or a CRL from an offline root (PEM), and return warnings. Raises InvalidRequest."""
    records = house_ca(storage, prefix)
    stored_bundle, version = await records.get()
    warnings = check_signed(stored_bundle or "", signed, now)
    await records.put(with_signed(stored_bundle or "", signed), expected=version)
    await CaRecords(storage, prefix).announce_change()
    return warnings


async def add_root(base: Base) -> None:
    """Store a new root with an intermediate. Raises Conflict."""
    records = house_ca(base.storage, base.prefix)
    stored_bundle, version = await records.get()
    bundle = with_new_root(stored_bundle or "", base.clock.now(), base.context.settings.config.crl_base_url)
    await records.put(bundle, expected=version)


async def _default_of(engine: PkiEngine) -> str:
    """Return the ID of an engine's default issuer; empty if there is none, as after storage was restored."""
    try:
        return str((await engine.ask("GET", "config/issuers"))["default"])
    except IssuanceFailed:
        return ""


async def ending_lists(base: Base) -> Findings:
    """Return a finding for `/ready` if the CRL of an offline root has expired or expires soon."""
    findings = dict[str, str]()
    now = base.clock.now()
    if all(issuer.type != VAULT_PKI for issuer in base.context.settings.issuers.values()):
        return findings
    for pem in await CaRecords(base.storage, base.prefix).offline_root_crls():
        crl = x509.load_pem_x509_crl(pem.encode())
        last_update = crl.last_update_utc
        next_update = crl.next_update_utc
        if next_update and (next_update <= now or ends_soon(last_update, next_update, now)):
            name = crl.issuer.rfc4514_string()
            command = "acme-manager-server storage ca-signed root.crl"
            problem = (
                f"the CRL of the offline root {name} expires on {next_update:%-d %b %Y}, and services then refuse all "
                "clients"
            )
            findings["expiry CRL"] = f"{problem}: create a new CRL in PEM with the root key, and run {command}"
    return findings
