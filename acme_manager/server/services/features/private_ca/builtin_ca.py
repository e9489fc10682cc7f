"""The built-in private CA in embedded storage: created once an issuer needs it, and maintained automatically.

Its certificates and keys are a storage record, which backups include. The PKI engine is configured from that record: it
signs certificates and CRLs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

import attrs
import structlog
import trio
from cryptography import x509

from acme_manager.common.config.model import VAULT_PKI
from acme_manager.common.errors import IssuanceFailed, StorageUnavailable
from acme_manager.common.storage.pki import PkiEngine
from acme_manager.domain.access.token import is_credential_expiring_soon
from acme_manager.domain.private_ca.builtin import (
    add_new_root_to_bundle,
    can_sign_crls,
    rotate_ca_bundle_if_due,
    select_signing_intermediate,
    split_ca_bundle,
)
from acme_manager.server.issuance.pki_engine import PkiEngineApi
from acme_manager.server.services.features.private_ca.publication import read_engine_cas
from acme_manager.server.services.features.private_ca.records import PrivateCaRecords
from acme_manager.server.services.issuers.private_ca_roles import set_distribution_point, write_roles
from acme_manager.server.services.runtime.background_tasks import WorkerStats
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.readiness import HealthResults

_log = structlog.get_logger(__name__)
# A new CRL is built each week, and after each revocation.
_CRL_CONFIG = {"expiry": "336h", "auto_rebuild": True, "auto_rebuild_grace_period": "168h"}
_AUTO_TIDY_CONFIG = {"enabled": True, "tidy_cert_store": True, "tidy_revoked_certs": True}  # or they stay forever


@attrs.define(eq=False, repr=False)
class BuiltinCaMaintainer:
    """Creates the built-in private CA, rotates its intermediate and configures its PKI engine. Runs on the leader."""

    _deps: NodeDeps
    _get_engine: Callable[[str], PkiEngine]
    _after_set_up: Callable[[], None] = lambda: None
    _lock: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _last_run: tuple[str, str] | None = attrs.field(default=None, init=False)  # the bundle and its signer
    _applied_settings: dict[str, tuple[str, ...]] = attrs.field(factory=dict, init=False)
    """By engine: the CA bundle, the signing intermediate, the base URL of CRLs, and the signer's ID."""

    async def run_once(self) -> WorkerStats:
        """Create the CA certificates that are missing or will soon be needed, and configure the engines."""
        async with self._lock:  # an administrator's change of the roots starts a run, too
            return await self._update_ca_and_engines()

    async def apply_changes(self) -> None:
        """Run early if `storage ca-import` has changed the CA since the last run, or another intermediate is due."""
        if self._last_run is None:
            return
        bundle = await self._ca_records.read_builtin_bundle()
        if bundle and (bundle, await self._select_signer(bundle)) != self._last_run:
            await self.run_once()

    async def _select_signer(self, bundle: str) -> str:
        """Return the intermediate that signs now; empty if the offline root has yet to sign the first intermediate."""
        if not split_ca_bundle(bundle):
            return ""
        return select_signing_intermediate(bundle, self._deps.clock.now(), await self._ca_records.list_retired_roots())

    @property
    def _ca_records(self) -> PrivateCaRecords:
        return PrivateCaRecords(self._deps.collections)

    async def _update_ca_and_engines(self) -> WorkerStats:
        config = self._deps.settings.config
        engine_paths = {issuer.engine for issuer in config.issuers.values() if issuer.type == VAULT_PKI}
        if config.embedded is None or not engine_paths:
            return {}
        records = self._ca_records
        now = self._deps.clock.now()
        stored_bundle = await records.read_builtin_bundle()
        # The URL's default, `ui.external_url`, is set for other reasons, and must not replace an intermediate.
        bundle = rotate_ca_bundle_if_due(
            stored_bundle, now, config.crl_base_url, require_crl_url=bool(config.common.crl_base_url)
        )
        if bundle != stored_bundle:
            await records.replace_builtin_bundle(stored_bundle, bundle)
            _log.info(
                "created a new root or intermediate certificate for the private CA",
                certificates=len(split_ca_bundle(bundle)),
            )
        signing_pem = await self._select_signer(bundle)
        if not signing_pem:
            self._last_run = bundle, signing_pem
            return {"certificates": 0}
        for engine in map(self._get_engine, sorted(engine_paths)):
            if self._applied_settings.get(engine.path) == (
                bundle,
                signing_pem,
                config.crl_base_url,
                await _read_default_issuer_id(engine),
            ):
                await self._write_roles(engine)  # a leader of an earlier release may have replaced them
                continue
            issuer_id = await self._configure_engine(engine, bundle, signing_pem, config.crl_base_url)
            self._applied_settings[engine.path] = bundle, signing_pem, config.crl_base_url, issuer_id
        self._last_run = bundle, signing_pem
        return {"certificates": len(split_ca_bundle(bundle))}

    async def _write_roles(self, engine: PkiEngine) -> None:
        issuers = self._deps.settings.issuers.values()
        await write_roles(engine, [issuer for issuer in issuers if issuer.engine == engine.path])

    async def _configure_engine(self, engine: PkiEngine, bundle: str, signing_pem: str, crl_base_url: str) -> str:
        with suppress(IssuanceFailed):  # already mounted; if not, the next request reports the error
            mount_options = {"config": {"max_lease_ttl": "175200h"}}
            await self._get_engine("sys/mounts").send_request("POST", engine.path, {"type": "pki", **mount_options})
        # Configure CRLs first, or the first CRLs would expire after three days.
        await engine.send_request("POST", "config/crl", _CRL_CONFIG)
        issuer_ids = dict[str, str]()
        for authority_pem in split_ca_bundle(bundle):
            response = await engine.send_request("POST", "issuers/import/bundle", {"pem_bundle": authority_pem})
            issuer_ids[authority_pem] = [
                *(response.get("imported_issuers") or ()),
                *(response.get("existing_issuers") or ()),
            ][0]
        await set_distribution_point(engine, issuer_ids[signing_pem], crl_base_url)
        await engine.send_request("POST", "config/issuers", {"default": issuer_ids[signing_pem]})
        await engine.send_request("POST", "config/auto-tidy", _AUTO_TIDY_CONFIG)
        await self._write_roles(engine)
        await _build_missing_crls(engine, issuer_ids)
        await self._ca_records.announce_change()
        self._after_set_up()
        self._deps.context.issuers_changed.notify()
        return issuer_ids[signing_pem]


async def add_builtin_root(deps: NodeDeps) -> None:
    """Store a new root with an intermediate. Raises Conflict."""
    records = PrivateCaRecords(deps.collections)
    stored_bundle = await records.read_builtin_bundle()
    bundle = add_new_root_to_bundle(stored_bundle, deps.clock.now(), deps.settings.config.crl_base_url)
    await records.replace_builtin_bundle(stored_bundle, bundle)


async def _build_missing_crls(engine: PkiEngine, issuer_ids_by_pem: Mapping[str, str]) -> None:
    """Have the engine rebuild its CRLs if a CA lacks its CRL. A needless rebuild would make hosts reload services.

    An import stores the CA, and then builds the CRL. If the node stops in between, a repeated import builds no CRL.
    A storage failure raises StorageUnavailable, so the next run tries again. A rebuild that the engine rejects is
    repeated here only when the engine is configured again.
    """
    signer_ids = [
        issuer_id
        for pem, issuer_id in issuer_ids_by_pem.items()
        if "PRIVATE KEY" in pem and can_sign_crls(x509.load_pem_x509_certificate(pem.encode()))
    ]
    with suppress(IssuanceFailed):  # a CRL that can't be built must not stop renewals
        try:
            for issuer_id in signer_ids:
                await engine.send_request("GET", f"issuer/{issuer_id}/crl")
        except StorageUnavailable:  # the engine reports a missing CRL with status 500, like a storage failure
            await engine.send_request("GET", "crl/rotate")


async def _read_default_issuer_id(engine: PkiEngine) -> str:
    """Return the ID of an engine's default issuer; empty if there is none, as after storage was restored."""
    try:
        return str((await engine.send_request("GET", "config/issuers"))["default"])
    except IssuanceFailed:
        return ""


async def check_offline_root_crl_expiry(deps: NodeDeps, engines: Iterable[PkiEngineApi]) -> HealthResults:
    """Return a finding for `/ready` if the CRL of an offline root in these engines has expired or expires soon."""
    findings = dict[str, str]()
    now = deps.clock.now()
    for pem in await PrivateCaRecords(deps.collections).list_offline_root_crls(await read_engine_cas(engines)):
        crl = x509.load_pem_x509_crl(pem.encode())
        last_update = crl.last_update_utc
        next_update = crl.next_update_utc
        if next_update and (next_update <= now or is_credential_expiring_soon(last_update, next_update, now)):
            name = crl.issuer.rfc4514_string()
            command = "acme-manager-server storage ca-import root.crl"
            problem = (
                f"the CRL of the offline root {name} expires on {next_update:%-d %b %Y}, and services then refuse all "
                "clients"
            )
            findings["expiry CRL"] = (
                f"{problem}: create a new CRL with the root's own tool and database, and run {command}"
            )
    return findings
