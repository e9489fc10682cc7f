"""Sample DNS settings and challenge records."""

from __future__ import annotations

from typing import Any

from acme_manager.common.config.model import DnsConfig
from acme_manager.server.dns.challenge import TxtRecord

# No server listens on this port.
OFFLINE = DnsConfig(follow_cname=False, ask_authoritative=False, resolvers=(("127.0.0.1", 9),))


def challenge_records(*values: str, provider: str = "memory") -> list[Any]:
    return [TxtRecord(provider, f"_acme-challenge.{value}.test", value).to_challenge_record() for value in values]
