"""The CA of the house in embedded storage: it is made once an issuer wants it, and keeps itself usable.

Storage has it as a record, which backups include. The PKI engine beside that follows: it signs, and lists what was
revoked.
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
_INTERVAL = 3600.0
# Lists of what was revoked: a new one each week, and after each revocation.
_LISTS = {"expiry": "336h", "auto_rebuild": True, "auto_rebuild_grace_period": "168h"}
_EXPIRED = {"enabled": True, "tidy_cert_store": True, "tidy_revoked_certs": True}  # otherwise it keeps all for ever


@attrs.define(eq=False, repr=False)
class HouseCa:
    """What the leader does about it."""

    _base: Base
    _pki: Callable[[str], PkiEngine]
    _after_set_up: Callable[[], None] = lambda: None
    _running: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _known: dict[str, tuple[str, ...]] = attrs.field(factory=dict, init=False)
    """What each engine has: the whole CA, the intermediate that signs, the base URL of CRLs, and the signer's ID."""

    async def run_once(self) -> Figures:
        """Make what is missing or will be soon, and have the engine follow."""
        async with self._running:  # an administrator's change of the roots starts a run, too
            return await self._update()

    @property
    def _ca_records(self) -> CaRecords:
        return CaRecords(self._base.storage, self._base.prefix)

    async def _update(self) -> Figures:
        config = self._base.context.settings.config
        wanted = {one.engine for one in config.issuers.values() if one.type == VAULT_PKI}
        if config.embedded is None or not wanted:
            return {}
        records = house_ca(self._base.storage, self._base.prefix)
        now = self._base.clock.now()
        known, version = await records.get()
        if (bundle := with_successor(known or "", now, config.crl_base_url)) != known:
            await records.put(bundle, expected=version)
            _log.info(
                "created a new root or intermediate certificate for the private CA",
                certificates=len(authorities(bundle)),
            )
        if not authorities(bundle):  # a root elsewhere has yet to sign
            return {"certificates": 0}
        signs = signing(bundle, now, await self._ca_records.retired_roots())
        for engine in map(self._pki, sorted(wanted)):
            if self._known.get(engine.path) == (bundle, signs, config.crl_base_url, await _default_of(engine)):
                await self._write_roles(engine)  # a leader of an earlier release may have replaced them
                continue
            issuer_id = await self._set_up(engine, bundle, signs, config.crl_base_url)
            self._known[engine.path] = bundle, signs, config.crl_base_url, issuer_id
        return {"certificates": len(authorities(bundle))}

    async def _write_roles(self, engine: PkiEngine) -> None:
        issuers = self._base.context.settings.issuers.values()
        await write_roles(engine, [issuer for issuer in issuers if issuer.engine == engine.path])

    async def _set_up(self, engine: PkiEngine, bundle: str, signs: str, crl_base_url: str) -> str:
        with suppress(IssuanceFailed):  # it is there; otherwise the next request says what is wrong
            life = {"config": {"max_lease_ttl": "175200h"}}
            await self._pki("sys/mounts").ask("POST", engine.path, {"type": "pki", **life})
        await engine.ask("POST", "config/crl", _LISTS)  # first, or the first CRLs would expire after three days
        ids = dict[str, str]()
        for one in authorities(bundle):
            told = await engine.ask("POST", "issuers/import/bundle", {"pem_bundle": one})
            ids[one] = [*(told.get("imported_issuers") or ()), *(told.get("existing_issuers") or ())][0]
        await set_distribution_point(engine, ids[signs], crl_base_url)
        await engine.ask("POST", "config/issuers", {"default": ids[signs]})
        await engine.ask("POST", "config/auto-tidy", _EXPIRED)
        await self._write_roles(engine)
        await self._ca_records.announce_change()
        self._after_set_up()
        self._base.context.issuers_changed.ring()
        return ids[signs]


def house_ca(storage: Storage, prefix: str) -> Records[str]:
    """Return its record, which has the PEM text of domain/private_ca.py."""
    return Records(storage, prefix, HOUSE_CA, lambda record: str(record["pem"]), lambda pem: {"pem": pem})


async def request_intermediate(storage: Storage, prefix: str) -> str:
    """Make a key for another intermediate, and return the request for its certificate (PEM) by a root elsewhere."""
    records = house_ca(storage, prefix)
    known, version = await records.get()
    bundle, request = with_request(known or "")
    await records.put(bundle, expected=version)
    return request


async def use_intermediate(storage: Storage, prefix: str, signed: str, now: datetime) -> Sequence[str]:
    """Store an intermediate or a CRL from an offline root (PEM), and return warnings. Raises InvalidRequest."""
    records = house_ca(storage, prefix)
    known, version = await records.get()
    warnings = check_signed(known or "", signed, now)
    await records.put(with_signed(known or "", signed), expected=version)
    await CaRecords(storage, prefix).announce_change()
    return warnings


async def add_root(base: Base) -> None:
    """Store a new root with an intermediate. Raises Conflict."""
    records = house_ca(base.storage, base.prefix)
    known, version = await records.get()
    bundle = with_new_root(known or "", base.clock.now(), base.context.settings.config.crl_base_url)
    await records.put(bundle, expected=version)


async def _default_of(engine: PkiEngine) -> str:
    """Return which issuer an engine signs with; empty if there is none, as after storage was restored."""
    try:
        return str((await engine.ask("GET", "config/issuers"))["default"])
    except IssuanceFailed:
        return ""


async def ending_lists(base: Base) -> Findings:
    """Look whether such a list ends soon."""
    found = dict[str, str]()
    now = base.clock.now()
    if all(one.type != VAULT_PKI for one in base.context.settings.issuers.values()):
        return found
    for one in await CaRecords(base.storage, base.prefix).offline_root_crls():
        crl = x509.load_pem_x509_crl(one.encode())
        begin = crl.last_update_utc
        end = crl.next_update_utc
        if end and (end <= now or ends_soon(begin, end, now)):
            name = crl.issuer.rfc4514_string()
            command = "acme-manager-server storage ca-signed root.crl"
            told = (
                f"the CRL of the offline root {name} expires on {end:%-d %b %Y}, and services then refuse all clients"
            )
            found["expiry CRL"] = f"{told}: create a new CRL in PEM with the root key, and run {command}"
    return found
