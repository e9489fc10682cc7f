"""What the server or an agent has seen at an endpoint, before the server evaluates it."""

from __future__ import annotations

import attrs

from acme_manager.domain.audit.entries import sanitize_audit_text

MAX_ADDRESSES_PER_ENDPOINT = 16
MAX_CHAIN_CHARACTERS = 56 * 1024  # the chains of all addresses fit into one request


@attrs.frozen(kw_only=True)
class AddressProbeReport:
    """The `chain` (PEM, leaf first) that one IP address has served, or the `error` of the connection.

    `skipped` means that the checking host may not connect to the address, or has no route to IPv6 addresses.
    """

    address: str = attrs.field(default="", converter=sanitize_audit_text)
    chain: str = ""
    error: str = attrs.field(default="", converter=sanitize_audit_text)
    skipped: bool = False


@attrs.frozen(kw_only=True)
class EndpointProbeReport:
    """The results for up to 16 addresses of an endpoint, or the `error` of the name resolution.

    `omitted_addresses` is the number of further addresses.
    """

    addresses: tuple[AddressProbeReport, ...] = ()
    omitted_addresses: int = 0
    error: str = attrs.field(default="", converter=sanitize_audit_text)
