"""The query strings and responses of `/api/v1/certificate`."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.health.condition import CsrWait
from acme_manager.domain.request_bodies import PreflightResult, RevocationReason
from acme_manager.server.actions.certificates.lifetime_offer import LifetimeOffer
from acme_manager.server.actions.certificates.listing import NameParameter
from acme_manager.server.api.access.queued_requests import QueueQuery
from acme_manager.server.api.certificates.ownership import OwnerQuery
from acme_manager.server.services.impact.model import Impact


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
    - `retry_error`: for a running attempt, why a DNS record could not be written yet. The server is retrying.
    - `dns_wait_seconds`: set while a running attempt waits for its DNS records to spread; the length of the whole wait.
    - `csr_wait`: set while a running attempt waits for a CSR from the host that holds the key.
    - `csr_received_at`: when that CSR has arrived.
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
    retry_error: str = ""
    dns_wait_seconds: int = 0
    csr_wait: CsrWait | None = None
    csr_received_at: str = ""
    request: dict[str, Any] = {}


OrderAttemptListResponse = list[OrderAttemptResponse]


class CertificateResponse(Certificate, frozen=True, kw_only=True):
    """A certificate with its PEM data.

    Empty fields are omitted, except `cert`, `ca_issuer` and `url`.

    - `missing_names`: the names of `domain` and `san` that this version lacks because the CA has rejected them,
      separated by commas.
    - `private_key`: included if the server generated the key and the token has the scope `read`. The admin API key
      gets a key only from POST `/api/v1/certificates/key`.
    - `still_valid`: after an update, a notice about earlier versions that are still valid, and how to revoke them.
    - `impact`: after an update or a renewal that may break hosts and clients, these hosts and clients.
    - `warnings`: included after a write if clients may reject the certificate, such as for an incomplete chain.
    - `lifetime_notice`: included if the certificate expires earlier than `days` requested.
    """

    cert: str
    ca_issuer: str
    url: str
    private_key: str = ""
    still_valid: str = ""
    lifetime_notice: str = ""
    warnings: tuple[str, ...] = ()
    impact: Impact | msgspec.UnsetType = msgspec.UNSET


class PreflightCheckResponse(PreflightResult, frozen=True, kw_only=True, omit_defaults=True):
    """The result of one preflight check.

    `ok` is null if the check was inconclusive. If `ok` is false, `remedy` says how to fix the problem, and `record`
    contains the DNS record to create, if a record is the fix.
    """


class PreflightReportResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The results of all preflight checks of a certificate request. `ok` is false if any check failed.

    With `blockers_only`, `risks` lists the DNS faults that don't stop the order. With `choose_challenge`,
    `dns_challenge` is the value to send with the update, if the server has made a choice.
    """

    ok: bool
    findings: list[PreflightCheckResponse]
    risks: list[PreflightCheckResponse] | msgspec.UnsetType = msgspec.UNSET
    dns_challenge: str | msgspec.UnsetType = msgspec.UNSET


class PreparedRequestResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The `issuer` and `dns_challenge` for a request, which are empty if the server has made no choice.

    `notes` explain the choices. `blockers` are the DNS faults that would make the CA refuse the order. `warnings`
    name the certificates that already cover the requested names. `risks` are DNS faults that don't stop the order.
    An enrolled host that answers for a name is a blocker if the host lacks the challenge route, and otherwise a risk if
    `acme-manager-client sync` would get the site's certificate.
    """

    issuer: str
    dns_challenge: str
    notes: list[str]
    warnings: list[str]
    blockers: list[PreflightCheckResponse]
    risks: list[PreflightCheckResponse]
    lifetime: LifetimeOffer | None = None


_REVOCATION_REASON_SCHEMA = {
    "enum": ["", *(text for reason in RevocationReason for text in (reason.name, str(reason.value)))]
}


class CertificateNameQuery(OwnerQuery, frozen=True, kw_only=True):
    """The query string for looking up a certificate by its `name`."""

    name: NameParameter = ""


class DeleteCertificateQuery(OwnerQuery, frozen=True, kw_only=True):
    """The query string for deleting a certificate, with or without revocation."""

    revoke: Annotated[
        bool | None,
        Meta(
            description="Revoke the certificate at the CA before deleting it. The default is true for a private "
            "CA's certificate that can log in as a client. Otherwise, it is false, unless the server has "
            "`common.revoke_by_default`"
        ),
    ] = None
    reason: Annotated[
        str,
        Meta(
            description="Revocation reason (RFC 5280), by name or number; requires `revoke=true`",
            extra_json_schema=_REVOCATION_REASON_SCHEMA,
        ),
    ] = ""


class DeleteCertificateByNameQuery(DeleteCertificateQuery, frozen=True, kw_only=True):
    """The query string for deleting a certificate, with an optional `name` to look the certificate up by."""

    name: NameParameter = ""


class CreateCertificateQuery(QueueQuery, frozen=True, kw_only=True):
    """The query string of POST `/api/v1/certificate`."""

    refuse_revoked_key: Annotated[
        bool, Meta(description="Refuse a CSR with the key of a revoked certificate, whatever the revocation reason")
    ] = False
