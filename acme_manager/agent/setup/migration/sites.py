"""Plans the sites of a migration's certificates. A certificate gets all its sites, or none."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from acme_manager.agent.setup.agent_files import AgentInstallation
from acme_manager.agent.setup.enroller import HostEnroller
from acme_manager.agent.setup.migration.state import MigratedCertificate, Migration
from acme_manager.agent.setup.new_host import HostEnrollment
from acme_manager.agent.setup.sites.name_results import list_name_results
from acme_manager.agent.setup.sites.old_file_lines import OldFileLines
from acme_manager.agent.setup.sites.switching import HostSetupPlan, plan_host_setup
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.domain.certificates.certificate import Certificate

SitePlans = Mapping[MigratedCertificate, Sequence[HostSetupPlan]]
"""Consecutive plans, one for each web server of a certificate. Without a web server, a plan only installs the files."""


def build_enrollment(
    migration: Migration, certificate: MigratedCertificate, readable: Sequence[Certificate] | None
) -> HostEnrollment:
    """Return what a certificate's own install command would grant. Before the order, the entry is a placeholder."""
    selection = certificate.selection
    placeholder = {"issuer": migration.issuer, "domain": certificate.name, "name": f"new-certificate-{selection.key}"}
    return HostEnrollment(
        owner=migration.owner,
        names=selection.names,
        entry=selection.entry or placeholder,
        token="",
        key_type=selection.key_type or certificate.candidate.key_type,
        uid=selection.uid,
        readable_certificates=readable,
    )


def plan_sites(
    host: HostEnroller,
    migration: Migration,
    certificates: Sequence[MigratedCertificate],
    readable: Sequence[Certificate] | None = None,
) -> SitePlans:
    """Return the plans for these certificates. A certificate that can't get all its sites fails, and is left out."""
    selected = migration.certificates.values()
    dropped_names = {name for certificate in selected for name in certificate.candidate.names}
    dropped_names -= {name for certificate in selected for name in certificate.selection.names}
    site_plans: dict[MigratedCertificate, Sequence[HostSetupPlan]] = {}
    for certificate in certificates:
        enrollment = build_enrollment(migration, certificate, readable)
        plans: list[HostSetupPlan] = []
        try:
            for server_name in certificate.candidate.web_servers or [""]:
                plan = plan_host_setup(
                    WEB_SERVERS.get(server_name),
                    enrollment,
                    host,
                    replaces_exact=False,
                    earlier=[*list_plans(site_plans), *plans],
                    dropped_names=dropped_names,
                )
                _require_all_sites(plan, is_replacement=bool(certificate.candidate.file))
                plans.append(plan)
        except AcmeManagerError as error:
            certificate.fail(error)
        else:
            site_plans[certificate] = plans
    return site_plans


def list_plans(site_plans: SitePlans) -> Sequence[HostSetupPlan]:
    """Return all plans in their order."""
    return [plan for plans in site_plans.values() for plan in plans]


def add_old_file_lines(
    places: AgentInstallation, certificates: Iterable[MigratedCertificate]
) -> Sequence[MigratedCertificate]:
    """Return copies whose details name the web servers' lines that use the old files now. Raises ConfigInvalid.

    The copies are not stored, so that a repeated command omits the lines that the user has changed.
    """
    old_file_lines = OldFileLines(places)
    results = []
    for certificate in certificates:
        candidate = certificate.candidate
        old_files = [Path(file) for file in (candidate.file, *(renewal.file for renewal in candidate.renewals)) if file]
        lines = list[str]()
        if certificate.is_in_use and not certificate.is_returned:
            for server in candidate.web_servers:
                lines += old_file_lines.describe(
                    server, old_files, identity=certificate.identity, names=candidate.names
                )
        results.append(replace(certificate, detail="\n".join(filter(None, [*lines, certificate.detail]))))
    return results


def _require_all_sites(plan: HostSetupPlan, *, is_replacement: bool) -> None:
    """Raise Conflict if a site can't be switched. A replaced certificate may have names for other services only."""
    if plan.server is None:
        return
    working_names = {outcome.name for outcome in plan.change.outcomes if outcome.was_covered and outcome.has_own_site}
    needs_all_names = not (is_replacement and plan.reloads_web_server)
    for result in list_name_results(plan, confirmed={}):
        if result.reason and (needs_all_names or result.name in working_names):
            raise Conflict(f"{plan.server.kind.name} can't be configured for {result.name}: {result.reason}")
    if not plan.reloads_web_server:
        raise Conflict(f"no site of {plan.server.kind.name} would serve the certificate")
