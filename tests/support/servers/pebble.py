"""Runs Pebble, the main CA of the tests. Debian's 2.4 has neither renewal information (RFC 9773) nor profiles.

A restart discards all data and creates a new root. Many concurrent orders with fast polling can deadlock Pebble: use at
most 8 orders and a poll interval of 100 ms. A server may be reused from earlier tests (tests/support/server_pool.py),
and then still has their accounts.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import httpx

from tests.support import tls
from tests.support.program import LOOPBACK, WAIT_TIMEOUT_SECONDS, Address, Program, free_ports, new_folder
from tests.support.server_pool import lent


@attrs.frozen(kw_only=True)
class Pebble:
    """A running Pebble. `ca_pem` is the CA of its TLS certificate; `root()` returns the root that it issues from."""

    directory: str
    management: str
    ca_pem: Path
    program: Program

    async def status(self, serial: int) -> str:
        """Return `Valid` or `Revoked`.

        Raises httpx.HTTPStatusError (404) for a certificate that Pebble never issued.
        """
        return str((await self._get_management(f"cert-status-by-serial/{serial:x}")).json()["Status"])

    async def root(self, chain: int = 0) -> bytes:
        """Return a root certificate in PEM. With `alternate_roots`, numbers from 1 select the alternate roots."""
        return (await self._get_management(f"roots/{chain}")).content

    async def start(self) -> None:
        """Start Pebble again on the same ports, without its previous accounts, orders and root."""
        self.program.start()
        await self._ready()

    async def stop(self) -> None:
        """Stop Pebble."""
        await self.program.stop()

    async def restart(self) -> None:
        """Stop and start."""
        await self.stop()
        await self.start()

    async def reset(self) -> None:
        """Replace the process, even a frozen or stopped one, with a new process that later tests can reuse."""
        self.program.kill()
        await self.start()
        self.program.disturbed = False

    async def _ready(self) -> None:
        await self.program.ready(lambda: _get(self.directory))
        await self.program.ready(lambda: self._get_management("roots/0"))

    async def _get_management(self, path: str) -> httpx.Response:
        return await _get(f"{self.management}/{path}")


@asynccontextmanager
async def pebble(
    folder: Path,
    *,
    address: str = LOOPBACK,
    dns: Address | None = None,
    http_port: int = 5002,
    tls_port: int | None = None,
    nonce_reject: int = 0,
    strict: bool = True,
    eab: Mapping[str, str] | None = None,
    validity: int = 90 * 86400,
    authz_reuse: int = 0,
    alternate_roots: int = 0,
    chain_length: int = 2,
    always_valid: bool = False,
) -> AsyncIterator[Pebble]:
    """Start Pebble without its artificial pauses.

    `dns` is the server it validates through (default: the system's); http-01 is asked for on `http_port`,
    tls-alpn-01 on `tls_port` (default: where nobody listens).
    `nonce_reject` and `authz_reuse` are percentages, `validity` of certificates is in seconds, `eab` is
    {kid: base64url key} and makes a binding required, `always_valid` skips validation.
    A `chain_length` of 1 saves an RSA key, which is a third of a start.
    Even with an `authz_reuse` of 0, Pebble uses one valid authorization in 100 again.
    """

    async def attempt(folder: Path) -> Pebble:
        where = new_folder(folder, "pebble")
        files = tls.server_files(where, address)
        acme_port, management_port, closed = free_ports(3)
        config = {
            "listenAddress": f"{address}:{acme_port}",
            "managementListenAddress": f"{LOOPBACK}:{management_port}",
            "certificate": str(files.chain),
            "privateKey": str(files.key),
            "httpPort": http_port,
            "tlsPort": tls_port or closed,
            "ocspResponderURL": "",
            "certificateValidityPeriod": validity,
            "externalAccountBindingRequired": bool(eab),
            "externalAccountMACKeys": dict(eab or {}),
        }
        (where / "pebble.json").write_text(json.dumps({"pebble": config}))
        argv = ["pebble", "-config", "pebble.json", f"-strict={str(strict).lower()}"]
        if dns:
            argv += ["-dnsserver", "{}:{}".format(*dns)]
        env = {
            "PEBBLE_VA_NOSLEEP": "1",
            "PEBBLE_WFE_NONCEREJECT": str(nonce_reject),
            "PEBBLE_AUTHZREUSE": str(authz_reuse),
            "PEBBLE_ALTERNATE_ROOTS": str(alternate_roots),
            "PEBBLE_CHAIN_LENGTH": str(chain_length),
        }
        if always_valid:
            env["PEBBLE_VA_ALWAYS_VALID"] = "1"
        host = "localhost" if address == LOOPBACK else address
        ca = Pebble(
            directory=f"https://{host}:{acme_port}/dir",
            management=f"https://localhost:{management_port}",
            ca_pem=files.ca,
            program=Program(argv=tuple(argv), folder=where, env=env),
        )
        await ca.start()
        return ca

    bindings = tuple(sorted((eab or {}).items()))
    checks = dns, http_port, tls_port, strict, authz_reuse, always_valid
    kind = "pebble", address, checks, nonce_reject, bindings, validity, alternate_roots, chain_length
    async with lent(kind, folder, attempt, _works) as ca:
        yield ca


async def _works(ca: Pebble) -> bool:
    """Return True if Pebble can still look up certificates. A deadlocked Pebble can't."""
    try:
        await ca.status(0)
    except httpx.HTTPStatusError:  # Pebble has no such certificate
        return True
    except httpx.TransportError:
        return False
    return True


async def _get(url: str) -> httpx.Response:
    async with httpx.AsyncClient(verify=tls.client_context(), trust_env=False, timeout=WAIT_TIMEOUT_SECONDS) as client:
        return (await client.get(url)).raise_for_status()
