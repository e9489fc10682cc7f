"""Runs acme2certifier, a second CA with External Account Binding, profiles and ARI (RFC 9773), over plain HTTP.

The CA builds its URLs from the Host header, so it works behind a proxy. It validates http-01 only on port 80, so use
dns-01. It ignores `replaces`, and treats a revocation signed with the certificate's own key as a request from an
unknown account. An account needs a contact.
"""

from __future__ import annotations

import json
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import trustme

from tests.support.program import LOOPBACK, Address, Program, free_port, get, new_folder, on_free_ports

_SERVER = Path(__file__).with_name("acme2certifier_server.py")
_CONFIG = """
[DEFAULT]
dns_server_list: ["{dns_address}"]
[CAhandler]
handler_module: acme2certifier.cahandlers.openssl_ca_handler
issuing_ca_key: {folder}/sub.key
issuing_ca_cert: {folder}/sub.pem
issuing_ca_crl: {folder}/crl.pem
cert_validity_days: {days}
ca_cert_chain_list: ["{folder}/root.pem"]
cert_save_path: {folder}/certs
[DBhandler]
handler: wsgi
dbfile: {folder}/acme_srv.db
[Order]
profiles: {profiles}
[Directory]
caaidentities: ["{caa_identity}"]
[Certificate]
enrollment_timeout: 60
[Challenge]
dns_persist_01_support: {persist}
dns_persist_allow_policy_wildcard: True
[Renewalinfo]
renewalthreshold_pctg: {share}
renewal_window_duration: 1s
retry_after_timeout: 5
"""
_NORMAL_RENEWAL_PERCENT, _URGENT_RENEWAL_PERCENT = "66", "0"  # of a certificate's lifetime
_EAB = """
[EABhandler]
eab_handler_module: acme2certifier.eabhandlers.json_handler
key_file: {folder}/eab.json
eab_strict_mode: True
"""


@attrs.frozen(kw_only=True)
class Acme2certifier:
    """A running acme2certifier."""

    directory: str
    program: Program

    async def renew_now(self) -> None:
        """Restart the CA, keeping its data, so that its renewal windows begin when a certificate is issued."""
        config = self.program.folder / "acme_srv.cfg"
        config.write_text(
            config.read_text().replace(f"pctg: {_NORMAL_RENEWAL_PERCENT}", f"pctg: {_URGENT_RENEWAL_PERCENT}")
        )
        await self.program.stop()
        await self.start()

    async def start(self) -> None:
        """Start the CA, and wait until it responds."""
        self.program.start()
        await self.program.ready(lambda: get(self.directory))


@asynccontextmanager
async def acme2certifier(
    folder: Path,
    *,
    dns: Address,
    eab: Mapping[str, str] | None = None,
    profiles: Sequence[str] = (),
    days: int = 30,
    renew_now: bool = False,
    caa_identity: str = "a2c.test",
    persist: bool = False,
) -> AsyncIterator[Acme2certifier]:
    """Start acme2certifier, which validates through the name server at `dns`.

    `eab` is {kid: base64url key} and makes EAB required. `days` is the certificate lifetime. With `renew_now`, the
    suggested renewal window is a certificate's first second. The CA advertises `caa_identity` but checks no CAA
    records. With `persist`, it offers dns-persist-01 under the same identity.
    """

    async def attempt() -> Acme2certifier:
        where = new_folder(folder, "acme2certifier")
        port = free_port()
        address, dns_port = dns
        _write_ca(where)
        config = _CONFIG + (_EAB if eab else "")
        (where / "acme_srv.cfg").write_text(
            config.format(
                dns_address=address,
                folder=where,
                days=days,
                profiles=json.dumps({name: f"http://{LOOPBACK}/profiles/{name}" for name in profiles}),
                share=_URGENT_RENEWAL_PERCENT if renew_now else _NORMAL_RENEWAL_PERCENT,
                persist=persist,
                caa_identity=caa_identity,
            )
        )
        (where / "eab.json").write_text(json.dumps(dict(eab or {})))
        ca = Acme2certifier(
            directory=f"http://{LOOPBACK}:{port}/directory",
            program=Program(
                argv=(sys.executable, "-I", str(_SERVER), str(port), str(dns_port)),
                folder=where,
                env={"ACME_SRV_CONFIGFILE": str(where / "acme_srv.cfg")},
            ),
        )
        await ca.start()
        return ca

    ca = await on_free_ports(attempt)
    try:
        yield ca
    finally:
        ca.program.kill()


def _write_ca(folder: Path) -> None:
    """Write the issuing intermediate and its root."""
    root = trustme.CA(organization_name="Second CA")
    sub = root.create_child_ca()
    (folder / "certs").mkdir()
    (folder / "root.pem").write_bytes(root.cert_pem.bytes())
    (folder / "sub.pem").write_bytes(sub.cert_pem.bytes())
    (folder / "sub.key").write_bytes(sub.private_key_pem.bytes())
