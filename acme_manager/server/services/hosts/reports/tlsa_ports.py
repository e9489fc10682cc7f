"""Tracks the ports at which, according to its hosts, a certificate may have TLSA records."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from acme_manager.domain.dane import HTTPS_PORT, SMTP_PORT, parse_check_ports
from acme_manager.domain.hosts.host_report import InstalledCertificate


class TlsaPortIndex:
    """Counts the hosts for each port of each certificate."""

    def __init__(self) -> None:
        self._counts: dict[str, Counter[int]] = {}  # by certificate key

    def get_ports(self, certificate_key: str) -> Collection[int]:
        """Return the ports that at least one host reports for a certificate."""
        return self._counts.get(certificate_key, ())

    def add(self, certificate_key: str, installed: InstalledCertificate) -> None:
        """Count the ports of a report's entry."""
        if ports := _list_tlsa_ports(installed):
            self._counts.setdefault(certificate_key, Counter()).update(ports)

    def remove(self, certificate_key: str, installed: InstalledCertificate) -> None:
        """Stop counting the ports of a report's entry."""
        if ports := _list_tlsa_ports(installed):
            self._counts[certificate_key] -= Counter(ports)
            if not self._counts[certificate_key]:
                del self._counts[certificate_key]


def _list_tlsa_ports(installed: InstalledCertificate) -> set[int]:
    """Return the ports that an agent checks, and the usual ports of DANE if the agent keeps the key."""
    ports = set(parse_check_ports(installed.check))
    return ports | {SMTP_PORT, HTTPS_PORT} if installed.keep_key else ports
