"""Leads every link to a certificate's former ID to the same page of the renamed certificate."""

from __future__ import annotations

from contextlib import suppress
from urllib.parse import urlencode

from quart import Response

from acme_manager.common.errors import AcmeManagerError, CertificateNotFound
from acme_manager.domain.certificates.titles import build_certificate_query_params
from acme_manager.server.actions.certificates.details import find_visible_certificate
from acme_manager.server.http_server.requests.query import list_sent_parameters
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.certificates.form_helpers import parse_certificate_id
from acme_manager.server.web.rendering.page import redirect_to

_ID_PARAMETERS = frozenset({"owner", "issuer", "domain", "name"})


async def redirect_to_renamed_certificate(error: BaseException) -> Response | None:
    """Return the redirect for a page that has failed with `error`; None if the viewer sees no renamed certificate.

    A submitted form is never redirected, because its user has not seen the rename.
    """
    request = current_request()
    if not isinstance(error, CertificateNotFound) or request.method not in {"GET", "HEAD"}:
        return None
    parameters = dict(list_sent_parameters())
    certificates = current_services().certificates
    with suppress(AcmeManagerError):  # the page shows the original error
        former_id = certificates.actions.resolve_id(parse_certificate_id(parameters))
        renamed = await certificates.former_ids.find_renamed(former_id)
        if renamed is None or renamed.key == former_id.key:
            return None
        if find_visible_certificate(await get_current_viewer(), renamed.id) is not None:
            others = {name: value for name, value in parameters.items() if name not in _ID_PARAMETERS}
            query = urlencode({**build_certificate_query_params(renamed.id), **others})
            return redirect_to(f"{request.path.rpartition('/')[2]}?{query}")
    return None
