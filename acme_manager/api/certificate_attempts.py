"""The schema of the attempts to order a certificate."""

from __future__ import annotations

from typing import Any

import msgspec


class OrderStepResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A completed step of a certificate order, with its time (RFC 3339)."""

    step: str
    at: str


class NameServerProbeResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The latest response of one name server during the DNS propagation check.

    `complete` is true if the server returned the expected TXT record. `words` describes the response in a phrase that
    follows the server's name. `since` is when this response was first seen (RFC 3339).
    """

    server: str
    complete: bool
    words: str
    since: str


class ChallengeTxtRecordResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A TXT record for a DNS-01 challenge: the DNS provider and credentials used, and each name server's response."""

    name: str
    value: str
    provider: str
    credentials: str = ""
    servers: list[NameServerProbeResponse]


class OrderAttemptResponse(msgspec.Struct, frozen=True, kw_only=True):
    """An attempt to issue a certificate, or to revoke and delete it.

    Empty fields are omitted. Times are in RFC 3339.

    - `outcome`: `running`, `issued`, `deleted`, `failed`, or `interrupted` (the leader changed). `removed` means that
      the certificate was no longer in storage.
    - `reason`: why the attempt was started.
    - `error`, `cause`, `problem`: for a failed attempt, the error message, its category (`dns`, `credentials`,
      `read_rate_limit`, …) and the CA's response.
    - `request`: the requested settings, if the certificate does not exist yet.
    - `records`: the DNS-01 records; at most 20, with at most 8 name servers each.
    """

    began: str
    ended: str = ""
    outcome: str
    reason: str
    issuer: str = ""
    steps: list[OrderStepResponse]
    records: list[ChallengeTxtRecordResponse]
    error: str = ""
    cause: str = ""
    problem: str = ""
    request: dict[str, Any] = {}
