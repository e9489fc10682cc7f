"""`/api/v1/host-csr`: the CSRs of the hosts that hold the keys of their certificates."""

from __future__ import annotations

from quart import Blueprint, Response

from acme_manager.domain.certificates.certificate import stored_certificate_to_json
from acme_manager.domain.hosts.host_report import validate_host_name
from acme_manager.domain.hosts.key_exchange import HOST_CSR_API_PATH, HostCsrParams
from acme_manager.domain.hosts.machine_id import validate_machine_id
from acme_manager.server.api.certificates.schemas import CertificateResponse
from acme_manager.server.api.hosts.agent_exchange import announces_nodes
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import WRITE_PROBLEMS, Nothing, describe_route
from acme_manager.server.http_server.requests.auth import require_agent_token
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import json_response

routes = Blueprint("host_csrs", __name__, url_prefix=f"/api/v1{HOST_CSR_API_PATH}")


@routes.post("")
@describe_route(
    {200: CertificateResponse, 204: Nothing}, body=HostCsrParams, problems=(*WRITE_PROBLEMS, 403, 404, 409, 429, 500)
)
@announces_nodes
@runs_on_leader("certificate.host_csr")
async def supply_host_csr() -> Response:
    """Supply the CSR that a certificate's `csr_request` asks for.

    Only the token of the host that holds the key can supply a CSR, and needs only the scope `read`. If an order waits
    for the CSR, the response has the new version. The status is 204 if the next renewal will use the CSR, if the
    server no longer wants the CSR, or if the order has failed. After a failure, the certificate may at once have a new
    `csr_request`, without the names that the CA has rejected. The request can be repeated.

    The status is 409 if a new key could take the certificate away from a clone of the host.
    """
    token = require_agent_token()
    params = await read_json_body(HostCsrParams, strict=True)
    validate_host_name(params.host)
    validate_machine_id(params.machine_id)
    services = current_services()
    await services.hosts.changes.load_reports()
    certificate = await services.certificates.host_keys.get_readable_certificate(token, params.uid)
    request = current_request()
    request.set_audit_subject(certificate)
    request.audit_detail = (
        f"from {params.host}" if params.request_id else f"{params.host} can't use the current version"
    )
    stored = await services.certificates.host_keys.accept_csr(token, certificate, params)
    return Response(b"", 204) if stored is None else json_response(stored_certificate_to_json(stored))
