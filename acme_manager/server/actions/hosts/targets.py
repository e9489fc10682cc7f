"""Fills in a target's guides with the address at which the current request has reached this server."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.targets.instructions import TOKEN_PLACEHOLDER, GuideContext, build_guides
from acme_manager.domain.targets.model import Guide, Target
from acme_manager.server.http_server.endpoint import current_server_endpoint
from acme_manager.server.http_server.requests.request import current_services


def build_target_guides(target: Target, certificate: Certificate, token: str = TOKEN_PLACEHOLDER) -> Sequence[Guide]:
    """Return the manual steps with which a target gets a certificate."""
    endpoint = current_server_endpoint()
    context = GuideContext(
        certificate=certificate,
        server_url=endpoint.url,
        curl_options=endpoint.curl_options,
        agent_flags=endpoint.agent_flags,
        is_from_private_ca=current_services().issuers.is_private_ca(certificate.actual_issuer),
        token=token,
    )
    return build_guides(target, context)
