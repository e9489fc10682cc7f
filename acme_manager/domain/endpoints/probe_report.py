"""The checks that an agent should make, and what a check has seen at an endpoint before the server evaluates it."""

from __future__ import annotations

import attrs
import msgspec

from acme_manager.domain.audit.sanitize import sanitize_audit_text
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint

NAME_NOT_FOUND_ERROR = "the name can't be resolved: DNS has no address for the name"
MAX_ADDRESSES_PER_ENDPOINT = 16
MAX_CHAIN_CHARACTERS = 56 * 1024  # the chains of all addresses fit into one request


class DueChecksResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The endpoints that an agent should check now, by ID, the longest due first.

    `confirmed` has, by ID, the SHA-256 fingerprints of the certificates for which one handshake is enough.
    `key_types` has, by ID, the key types to request beside the default certificate: `RSA` or `ECDSA`.
    """

    endpoints: dict[str, MonitoredEndpoint]
    confirmed: dict[str, list[str]] = {}
    key_types: dict[str, list[str]] = {}


@attrs.frozen(kw_only=True)
class AddressProbeReport:
    """The `chain` (PEM, leaf first) that one IP address has served, or the `error` of the connection.

    `skipped` means that the checking host may not connect to the address, or has no route to IPv6 addresses. Beside
    a chain of the same address, `skipped` means that the request for another key type has failed.
    """

    address: str = attrs.field(default="", converter=sanitize_audit_text)
    chain: str = ""
    error: str = attrs.field(default="", converter=sanitize_audit_text)
    skipped: bool = False


@attrs.frozen(kw_only=True)
class EndpointProbeReport:
    """The results for up to 16 addresses of an endpoint, or the `error` of the name resolution.

    `omitted_addresses` is the number of further addresses. An address that serves several chains has several results.
    """

    addresses: tuple[AddressProbeReport, ...] = ()
    omitted_addresses: int = 0
    error: str = attrs.field(default="", converter=sanitize_audit_text)
