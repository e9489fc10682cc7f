"""The tasks that follow from a comparison of sites and certificates, and from the certificates that the server has."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.sync.model import SyncAction, SyncOptions
from acme_manager.agent.setup.sync.tasks import (
    describe_unchanged_names,
    describe_unchanged_sites,
    list_retired_names,
    list_tasks,
)
from acme_manager.agent.site_changes.model import (
    CertificateChange,
    ComparedSite,
    ManagedCertificate,
    SiteComparison,
    UnchangedName,
    UnchangedReason,
)
from acme_manager.common.errors import NotFound
from acme_manager.domain.hosts.sites import SiteStatus

APEX, WWW, SHOP, NEW = "example.com", "www.example.com", "shop.example.com", "new.example.com"
IDENTITY = "public/example.com"


def build_site(*names: str, status=SiteStatus.CURRENT, identity=IDENTITY) -> ComparedSite:
    return ComparedSite(web_server="nginx", names=names, file=Path(names[0]), status=status, identity=identity)


def compare(*sites: ComparedSite, is_fixed=False, **change) -> SiteComparison:
    """Return a host whose certificate has APEX and SHOP, and on which NEW is a new site."""
    certificate = ManagedCertificate(identity=IDENTITY, uid="uid", names=[APEX, SHOP], is_fixed=is_fixed)
    new_site = build_site(NEW, status=SiteStatus.NEW, identity="")
    changes = [CertificateChange(sites=[new_site], added_names=[NEW])]
    if change:
        changes.append(CertificateChange(certificate=certificate, sites=sites[:1], **change))
    return SiteComparison(sites=[*sites, new_site], changes=changes, certificates=[certificate])


def summarize(comparison: SiteComparison, server_names=(APEX, SHOP), **options):
    on_server = HostEnrollment(owner="web", names=server_names, entry={}, token="", uid="uid")
    tasks = list_tasks(comparison, {IDENTITY: on_server} if server_names else {}, SyncOptions(**options))
    return [(task.action, task.names) for task in tasks]


def test_name_that_the_server_has_already_added_needs_no_second_order() -> None:
    comparison = compare(build_site(APEX, WWW), added_names=[WWW])

    assert summarize(comparison)[1] == (SyncAction.UPDATE, [APEX, SHOP, WWW])
    assert summarize(comparison, (APEX, SHOP, WWW))[1] == (SyncAction.REPAIR, [APEX, SHOP, WWW])


def test_certificate_that_the_server_has_lost_is_ordered_again_unless_it_was_imported() -> None:
    assert summarize(compare(build_site(APEX)), ())[1:] == [(SyncAction.ORDER, [APEX, SHOP])]
    assert summarize(compare(build_site(APEX), is_fixed=True), ())[1:] == []


def test_site_names_limit_the_plan_also_within_one_certificate() -> None:
    comparison = compare(build_site(APEX, WWW), added_names=[WWW], dropped_names=[SHOP])

    assert summarize(comparison, site_names=[NEW]) == [(SyncAction.ORDER, [NEW])]
    assert summarize(comparison, site_names=[WWW]) == [(SyncAction.UPDATE, [APEX, SHOP, WWW])]
    assert summarize(comparison, site_names=[SHOP]) == [(SyncAction.UPDATE, [APEX])]


def test_retired_names_are_those_that_no_site_has_now() -> None:
    removed = build_site(APEX, SHOP, "*.example.com", status=SiteStatus.REMOVED)

    assert list_retired_names(compare(removed, build_site(SHOP, identity="public/other"))) == {APEX}


def test_unknown_site_name_is_refused() -> None:
    with pytest.raises(NotFound, match=r"typo\.example\.com"):
        summarize(compare(build_site(APEX)), site_names=["typo.example.com"])


def test_site_name_that_may_be_in_an_unreadable_file_is_refused_with_the_read_error() -> None:
    comparison = SiteComparison(sites=[], changes=[], read_errors=["options.conf can't be read"])

    with pytest.raises(NotFound, match=r"shop\.example\.com was not found, .*options\.conf can't be read"):
        summarize(comparison, site_names=[SHOP])


def test_files_only_points_no_site_to_other_files() -> None:
    comparison = compare(build_site(APEX, status=SiteStatus.OTHER_FILES), unbound_names=[APEX])

    assert summarize(comparison)[1][0] is SyncAction.REPAIR
    assert summarize(comparison, keeps_site_files=True)[1][0] is SyncAction.KEEP


def test_skipped_sites_and_read_errors_are_reported() -> None:
    sites = [build_site(WWW, status=SiteStatus.LEFT_OUT), build_site(SHOP, status=SiteStatus.OWN_CERTIFICATE)]
    comparison = SiteComparison(sites=sites, changes=[], read_errors=["nginx.conf can't be parsed"])

    notices = describe_unchanged_sites(comparison, SyncOptions())

    assert [(list(notice.subjects), notice.is_failure) for notice in notices] == [
        ([WWW], False),
        ([SHOP], False),
        ([], True),
    ]


def test_left_out_name_is_listed_with_the_left_out_sites() -> None:
    sites = [build_site(SHOP, status=SiteStatus.LEFT_OUT), replace(build_site(APEX, WWW), left_out_names=[WWW])]

    (notice,) = describe_unchanged_sites(SiteComparison(sites=sites, changes=[]), SyncOptions())

    assert (notice.subjects, notice.is_failure) == ([SHOP, WWW], False)


def test_name_that_the_tls_block_lacks_is_reported_with_the_file() -> None:
    site = replace(build_site(APEX, WWW), names_without_tls=[WWW], file=Path("/etc/apache2/site-le-ssl.conf"))
    comparison = SiteComparison(sites=[site], changes=[])

    (notice,) = describe_unchanged_sites(comparison, SyncOptions())

    assert notice.subjects == [WWW]
    assert "Add the name to the TLS block in /etc/apache2/site-le-ssl.conf" in notice.message
    assert list(describe_unchanged_sites(comparison, SyncOptions(site_names=[APEX]))) == [notice]
    assert not list(describe_unchanged_sites(comparison, SyncOptions(site_names=[SHOP])))


def test_files_only_reports_a_site_that_names_the_files_of_another_certificate() -> None:
    site = replace(build_site(WWW, status=SiteStatus.OTHER_FILES), uncovered_names=[WWW])
    comparison = SiteComparison(sites=[site], changes=[])

    (notice,) = describe_unchanged_sites(comparison, SyncOptions(keeps_site_files=True))

    assert (notice.subjects, notice.is_failure) == ([WWW], True)
    assert not list(describe_unchanged_sites(comparison, SyncOptions()))


def test_command_that_drops_a_name_of_a_shared_certificate_confirms_the_loss() -> None:
    kept = UnchangedName(name=SHOP, reason=UnchangedReason.OTHER_USES, identity=IDENTITY)
    comparison = replace(compare(build_site(APEX)), unchanged_names=[kept])

    (notice,) = describe_unchanged_names(comparison, SyncOptions(), ())

    assert f"`acme-manager certificate update {APEX} --remove-domain {SHOP} --allow-in-use`" in notice.message
