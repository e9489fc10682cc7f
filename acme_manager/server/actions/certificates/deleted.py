"""Lists and restores deleted certificates, for the API and the web UI."""

from __future__ import annotations

from msgspec.structs import replace

from acme_manager.common.util.paging import Page, PageSelector
from acme_manager.domain.access.filter import CertificateAccessFilter, OwnerData
from acme_manager.domain.access.token import Scope
from acme_manager.domain.audit.certificates import describe_departure
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.text.search import parse_search_terms
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.certificates.deleted_list import DeletedCertificate


async def list_deleted_certificates(
    viewer: Viewer, *, owner: str, search: str, select_page: PageSelector
) -> Page[DeletedCertificate]:
    """Return a page of the deleted certificates that the viewer may see. `owner` narrows an administrator's list.

    Raises NotAuthenticated, MissingScope, StorageUnavailable, StorageDenied.
    """
    viewer.require_scope(Scope.READ, viewer.owner, "")
    access = CertificateAccessFilter(owner, own=True) if owner and viewer.sees_all else viewer.read_access
    page = await current_services().certificates.deleted.read_page(access, parse_search_terms(search), select_page)
    return page.with_rows(hide_earlier_team_history(viewer, entry) for entry in page.rows)


def hide_earlier_team_history(viewer: Viewer, entry: DeletedCertificate) -> DeletedCertificate:
    """Omit the time and the actor of a deletion that the audit log hides, because it precedes the viewer's team."""
    if viewer.sees_all or entry.deletion is None:
        return entry
    team = current_services().access.identities.get(ObjectKind.TEAM, entry.id.owner)
    return entry if team.includes_time(from_unix_milliseconds(entry.deletion.at)) else replace(entry, deletion=None)


def may_restore_certificate(viewer: Viewer, owner: str, certificate: Certificate | None) -> bool:
    """Return whether the viewer may restore a deleted certificate. `certificate` is None if its content is unknown."""
    return viewer.has_scope(Scope.DELETE, owner) and viewer.write_access.covers(certificate or OwnerData(owner))


async def restore_deleted_certificate(
    viewer: Viewer, certificate_id: CertificateId, *, deletion_id: str, new_name: str
) -> StoredCertificate:
    """Restore a certificate, and note a new name in the audit log. The caller has checked the viewer's scope."""
    stored = await current_services().certificates.restoration.restore(
        certificate_id, viewer.get_acting_token(certificate_id.owner), deletion_id=deletion_id, new_name=new_name
    )
    request = current_request()
    if new_name:
        subject, request.audit_fields = describe_departure(stored.certificate, certificate_id)
        request.set_audit_subject(subject)
    else:
        request.set_audit_subject(stored.certificate)
    return stored
