"""The trust bundle of a PKI engine: its root certificates and its CRLs."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio
from cryptography import x509

from acme_manager.domain.house_ca import is_root, signs_lists
from acme_manager.errors import IssuanceFailed
from acme_manager.issuance.pki_engine import Engine
from acme_manager.ports import Clock, Trust

CACHE_SECONDS = 60.0  # the route that serves the bundle is public


class TrustBundle:
    """Reads the roots and CRLs of an engine, and caches them."""

    def __init__(self, engine: Engine, clock: Clock, external_crls: Callable[[], Awaitable[str]]) -> None:
        """`external_crls` returns the CRLs (PEM) of roots whose keys the engine does not have."""
        self._engine = engine
        self._clock = clock
        self._external_crls = external_crls
        self._cached = Trust(roots="", revoked="")
        self._cached_until = -math.inf

    def invalidate(self) -> None:
        """Make the next call of `get` read the engine."""
        self._cached_until = -math.inf

    async def get(self) -> Trust:
        """Return the roots and CRLs. Raises StorageUnavailable and IssuanceFailed."""
        if trio.current_time() > self._cached_until:
            self._cached = await self._read()
            self._cached_until = trio.current_time() + CACHE_SECONDS
        return self._cached

    async def _read(self) -> Trust:
        certificates = dict[str, None]()
        crls = [await self._external_crls()]
        for issuer_id, listed in (await self._engine.ask("LIST", "issuers"))["key_info"].items():
            issuer = await self._engine.ask("GET", f"issuer/{issuer_id}/json")
            certificates |= dict.fromkeys(map(str.strip, (issuer["certificate"], *issuer["ca_chain"])))
            if listed.get("key_id") and signs_lists(x509.load_pem_x509_certificate(issuer["certificate"].encode())):
                crls.append(await self._current_crl(issuer_id))
        roots = [certificate for certificate in certificates if is_root(certificate)]
        return Trust(roots="\n".join([*roots, ""]), revoked="\n".join([*filter(None, crls), ""]))

    async def _current_crl(self, issuer_id: str) -> str:
        """Return an issuer's CRL, rebuilt if it expires soon: by default, engines let their CRLs expire."""
        path = f"issuer/{issuer_id}/crl"
        pem = (await self._engine.ask("GET", path))["crl"].strip()
        if pem:
            crl = x509.load_pem_x509_crl(pem.encode())
            expiry = crl.next_update_utc
            if expiry and 3 * (expiry - self._clock.now()) < expiry - crl.last_update_utc:
                with suppress(IssuanceFailed):  # without this permission, the engine keeps to its own schedule
                    await self._engine.ask("GET", "crl/rotate")
                    pem = (await self._engine.ask("GET", path))["crl"].strip()
        return str(pem)
