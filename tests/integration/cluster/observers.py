"""Tracks the orders that the CA and storage have seen, from the traffic of their proxies."""

from __future__ import annotations

import base64
import hashlib
import json
import re
from typing import Any

import attrs
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from acme_manager.domain.certificates.keys import parse_csr
from tests.integration.cluster.history import Order
from tests.support.faults import FaultProxy, Reply, Request

_RECORD = re.compile(r"(?:PUT|POST) /v1/secret/data/certificates/\.acme-manager/orders/")
_CERTIFICATE = re.compile(r"(?:PUT|POST) /v1/secret/data/certificates/[^.]")
_RECORDS = re.compile(r"LIST /v1/secret/metadata/certificates/\.acme-manager/orders\b")


class OrderBook:
    """Every order that the CA took, in that order."""

    def __init__(self, to_ca: FaultProxy, to_bao: FaultProxy) -> None:
        self._orders: dict[str, Order] = {}  # by the last part of their URLs
        self._of: dict[str, str] = {}  # the same of each authorization's URL, with that of its order
        self._unknown: set[str] = set()  # orders that had no record when the next leader listed the records
        self._leader = b""  # the storage token of the node that listed the records last
        self.stored: set[str] = set()  # the serial numbers that storage has accepted
        to_ca.observe, to_bao.observe = self._ca_answered, self._storage_answered

    @property
    def orders(self) -> list[Order]:
        """Return the orders observed so far."""
        return list(self._orders.values())

    def _ca_answered(self, request: Request, reply: Reply) -> None:
        if reply.status >= 400:
            return
        if request.line.startswith("POST /order-plz"):
            headers = {name.lower(): value for name, value in reply.headers}
            url = headers[b"location"].decode()
            self._orders[_last(url)] = Order(url=url)
            self._of |= dict.fromkeys(map(_last, json.loads(reply.body)["authorizations"]), _last(url))
        elif request.line.startswith("POST /finalize-order/"):
            self._note(request.target, request=key_of(unpadded(payload_of(request)["csr"])))
        elif request.line.startswith(("POST /my-order/", "POST /authZ/")) and (
            json.loads(reply.body)["status"] in {"invalid", "deactivated"}  # the latter if we have given it up
        ):
            self._note(self._of.get(_last(request.target), request.target), failed=True)

    def _storage_answered(self, request: Request, reply: Reply) -> None:
        """Note records. What a leader sends after its end, or the network delivers then, comes too late."""
        sender = next((value for name, value in request.headers if name.lower() == b"x-vault-token"), b"")
        if _RECORDS.match(request.line):
            self._leader = sender
            self._unknown |= {id for id, order in self._orders.items() if not order.recorded}
        elif reply.status < 400 and _RECORD.match(request.line):
            record = json.loads(request.body)["data"]
            csr = base64.b64decode(record["order_csr"]) or parse_csr(record["csr"]).der
            url = record["order_url"]
            in_time = _last(url) not in self._unknown and sender == (self._leader or sender)
            self._note(url, request=key_of(csr), recorded=in_time)
        elif reply.status < 400 and _CERTIFICATE.match(request.line):
            self.stored.add(json.loads(request.body)["data"]["serial"])

    def _note(self, url: str, **news: Any) -> None:
        tracked_order = self._orders.get(_last(url))
        if tracked_order is not None:
            self._orders[_last(url)] = attrs.evolve(tracked_order, **news)


def key_of(csr: bytes) -> str:
    """Return a short identifier that a CSR (DER) shares with the certificate issued for it."""
    return short(x509.load_der_x509_csr(csr).public_key())


def short(key: Any) -> str:
    """A public key in short."""
    return hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).hexdigest()[:12]


def payload_of(request: Request) -> dict[str, Any]:
    """Return the payload of a signed request to a CA."""
    return dict(json.loads(unpadded(json.loads(request.body)["payload"])))


def unpadded(text: str) -> bytes:
    """Decode base64url without padding."""
    return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))


def _last(url: str) -> str:
    return url.rstrip("/").rpartition("/")[2]
