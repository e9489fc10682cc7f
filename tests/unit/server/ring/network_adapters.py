"""Builds fake network adapters."""

from __future__ import annotations

import ifaddr


def adapter(name: str, *addresses: str) -> ifaddr.Adapter:
    ips = [ifaddr.IP((a, 0, 0) if ":" in a else a, 64 if ":" in a else 24, name) for a in addresses]
    return ifaddr.Adapter(name, name, ips)
