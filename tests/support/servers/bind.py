"""Runs BIND, which supports RFC 2136 with TSIG and permissions per record type, and follows CNAMEs across its zones."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from tests.support.network_location import here
from tests.support.program import Program, new_folder, on_free_ports, steady_port
from tests.support.servers.dns_server import DnsServer, TsigKey, zone_file

# Recursion with a private root zone: external names don't exist, and no other server is queried.
_CONFIG = """
options {{
  directory "{folder}"; pid-file none; session-keyfile none; lock-file none;
  listen-on port {port} {{ {address}; }}; listen-on-v6 {{ none; }};
  recursion yes; allow-recursion {{ any; }}; allow-query {{ any; }}; forwarders {{ }};
  dnssec-validation no; empty-zones-enable no; notify no; minimal-responses yes; qname-minimization off;
}};
controls {{ }};
key "{key.name}" {{ algorithm {key.algorithm}; secret "{key.secret}"; }};
zone "." {{ type primary; file "root.zone"; }};
"""
_KEY = 'key "{key.name}" {{ algorithm {key.algorithm}; secret "{key.secret}"; }};\n'
_ELSEWHERE = 'zone "{zone}" {{ type forward; forward only; forwarders {{ {address} port {port}; }}; }};\n'
_ZONE = 'zone "{zone}" {{ type primary; file "{zone}.zone"; {policy} }};\n'


def _delegations(elsewhere: Mapping[str, str]) -> list[str]:
    return [line for zone, at in elsewhere.items() for line in (f"{zone}. NS ns.{zone}.", f"ns.{zone}. A {at}")]


@asynccontextmanager
async def bind(
    folder: Path,
    zones: Mapping[str, str],
    *,
    records: Mapping[str, Sequence[str]] | None = None,
    key: TsigKey | None = None,
    elsewhere: Mapping[str, str] | None = None,
    keys: Mapping[str, TsigKey] | None = None,
    fixed_port: int = 0,
) -> AsyncIterator[DnsServer]:
    """Start BIND for `zones`, which maps each zone to its update policy: `zonesub TXT`, `zonesub ANY`, or "" for none.

    `records` is {zone: lines}; see `zone_file`. `elsewhere` maps a zone to the address of the server to query for it,
    on BIND's own port. `keys` gives individual zones their own TSIG keys.
    """
    its_key = key or TsigKey()

    async def attempt() -> DnsServer:
        where = new_folder(folder, "bind")
        address, port = here().address, fixed_port or steady_port("bind")
        config = _CONFIG.format(folder=where, port=port, address=address, key=its_key)
        (where / "root.zone").write_text(zone_file(".", address, {".": _delegations(elsewhere or {})}))
        config += "".join(_KEY.format(key=zone_key) for zone_key in (keys or {}).values())
        for zone, rights in zones.items():
            granted = (keys or {}).get(zone, its_key)
            policy = f"update-policy {{ grant {granted.name} {rights}; }};" if rights else ""
            config += _ZONE.format(zone=zone, policy=policy)
            (where / f"{zone}.zone").write_text(zone_file(zone, address, records or {}))
        for zone, other in (elsewhere or {}).items():
            config += _ELSEWHERE.format(zone=zone, address=other, port=port)
        (where / "named.conf").write_text(config)
        argv = ("named", "-c", str(where / "named.conf"), "-g", "-n", "1", "-4")
        program = Program(argv=argv, folder=where)
        server = DnsServer(address=address, port=port, zones=tuple(zones), key=its_key, program=program)
        await server.start()
        return server

    server = await on_free_ports(attempt)
    try:
        yield server
    finally:
        server.program.kill()
