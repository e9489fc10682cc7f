"""The CA of the house in embedded storage: it is made once an issuer wants it, and keeps itself usable.

Storage has it as a record, which backups include. The PKI engine beside that follows: it signs, and lists what was
revoked.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any

import attrs
import structlog
from cryptography import x509

from acme_manager.config.model import VAULT_PKI
from acme_manager.domain.house_ca import REVOKED, authorities, signing, with_request, with_signed, with_successor
from acme_manager.domain.offline_root import check_signed
from acme_manager.domain.token import ends_soon
from acme_manager.errors import IssuanceFailed
from acme_manager.issuance.pki_engine import format_serial
from acme_manager.ports import Storage
from acme_manager.services.base import Base
from acme_manager.services.duties import Figures
from acme_manager.services.issuers.private_ca_roles import set_distribution_point, write_roles
from acme_manager.services.readiness import Findings
from acme_manager.storage.keys import HOUSE_CA, HOUSE_REVOKED, Kind
from acme_manager.storage.pki import PkiEngine
from acme_manager.storage.records import Records
from acme_manager.structure import Bell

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
    _known: dict[str, tuple[str, ...]] = attrs.field(factory=dict, init=False)
    """What each engine has: the whole CA, the intermediate that signs, the base URL of CRLs, and the signer's ID."""

    async def run_once(self) -> Figures:
        """Make what is missing or will be soon, and have the engine follow."""
        config = self._base.context.settings.config
        wanted = {one.engine for one in config.issuers.values() if one.type == VAULT_PKI}
        if config.embedded is None or not wanted:
            return {}
        records, now = house_ca(self._base.storage, self._base.prefix), self._base.clock.now()
        known, version = await records.get()
        if (bundle := with_successor(known or "", now, config.crl_base_url)) != known:
            await records.put(bundle, expected=version)
            _log.info("the CA of the house has a new certificate", certificates=len(authorities(bundle)))
        if not authorities(bundle):  # a root elsewhere has yet to sign
            return {"certificates": 0}
        signs = signing(bundle, now)
        for engine in map(self._pki, sorted(wanted)):
            if self._known.get(engine.path) == (bundle, signs, config.crl_base_url, await _default_of(engine)):
                await write_roles(engine)  # a leader of an earlier release may have replaced them
                continue
            issuer_id = await self._set_up(engine, bundle, signs, config.crl_base_url)
            self._known[engine.path] = bundle, signs, config.crl_base_url, issuer_id
        return {"certificates": len(authorities(bundle))}

    async def _set_up(self, engine: PkiEngine, bundle: str, signs: str, crl_base_url: str) -> str:
        with suppress(IssuanceFailed):  # it is there; otherwise the next request says what is wrong
            life = {"config": {"max_lease_ttl": "175200h"}}
            await self._pki("sys/mounts").ask("POST", engine.path, {"type": "pki", **life})
        ids = dict[str, str]()
        for one in authorities(bundle):
            told = await engine.ask("POST", "issuers/import/bundle", {"pem_bundle": one})
            ids[one] = [*(told.get("imported_issuers") or ()), *(told.get("existing_issuers") or ())][0]
        await set_distribution_point(engine, ids[signs], crl_base_url)
        await engine.ask("POST", "config/issuers", {"default": ids[signs]})
        await engine.ask("POST", "config/crl", _LISTS)
        await engine.ask("POST", "config/auto-tidy", _EXPIRED)
        await write_roles(engine)
        await self._revoke_again(engine)
        self._base.context.issuers_changed.ring()
        return ids[signs]

    async def _revoke_again(self, engine: PkiEngine) -> None:
        """Have an engine know what was revoked before there was this one, and forget what has expired."""
        for path, one in (await house_ca(self._base.storage, self._base.prefix, HOUSE_REVOKED).all()).items():
            leaf, known = x509.load_pem_x509_certificate(one.encode()), dict[str, Any]()
            if leaf.not_valid_after_utc <= self._base.clock.passed():
                await self._base.storage.purge(path)
                continue
            with suppress(IssuanceFailed):  # it is not there
                known.update(await engine.ask("GET", f"cert/{format_serial(leaf.serial_number)}"))
            if not known.get("revocation_time"):
                with suppress(IssuanceFailed):  # what has signed it is gone
                    await engine.ask("POST", "revoke", {"certificate": one})
                    await engine.ask("GET", "crl/rotate")


async def note_revocation(base: Base, issuer: str, certificate: str) -> None:
    """Note what is about to be revoked (PEM), if an issuer is this CA. Raises StorageUnavailable, StorageDenied."""
    config = base.context.settings.config
    if config.embedded and issuer in config.issuers and config.issuers[issuer].type == VAULT_PKI:
        serial = x509.load_pem_x509_certificate(certificate.encode()).serial_number
        await house_ca(base.storage, base.prefix, HOUSE_REVOKED).put(certificate, f"{serial:x}")


def house_ca(storage: Storage, prefix: str, kind: Kind = HOUSE_CA) -> Records[str]:
    """Return its record, which has the PEM text of domain/house_ca.py, or those of what it has revoked."""
    return Records(storage, prefix, kind, lambda record: str(record["pem"]), lambda pem: {"pem": pem})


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
    return warnings


async def revoked_elsewhere(storage: Storage, prefix: str) -> str:
    """Return the list (PEM) of what such a root has revoked; empty if there is none."""
    return "".join(REVOKED.findall((await house_ca(storage, prefix).get())[0] or ""))


async def _default_of(engine: PkiEngine) -> str:
    """Return which issuer an engine signs with; empty if there is none, as after storage was restored."""
    try:
        return str((await engine.ask("GET", "config/issuers"))["default"])
    except IssuanceFailed:
        return ""


async def ending_lists(base: Base) -> Findings:
    """Look whether such a list ends soon."""
    found, now = dict[str, str](), base.clock.now()
    if all(one.type != VAULT_PKI for one in base.context.settings.issuers.values()):
        return found
    for one in REVOKED.findall(await revoked_elsewhere(base.storage, base.prefix)):
        crl = x509.load_pem_x509_crl(one.encode())
        begin, end = crl.last_update_utc, crl.next_update_utc
        if end and (end <= now or ends_soon(begin, end, now)):
            name, command = crl.issuer.rfc4514_string(), "acme-manager-server storage ca-signed root.crl"
            told = f"that of {name} ends on {end:%-d %b %Y}, and servers then refuse all clients"
            found["expiry CRL"] = f"{told}: have it make another, in PEM, and run {command}"
    return found


def look_after_house_ca(base: Base, pki: Callable[[str], PkiEngine]) -> None:
    """Have the leader do so, also when the configuration has changed."""
    changed = Bell()
    base.duties.again.append(changed)
    base.duties.leading.every(_INTERVAL, "house CA", HouseCa(base, pki).run_once, changed)
    base.duties.watch(_INTERVAL, "CRLs", partial(ending_lists, base), once_loaded=True)
