"""`setup --migrate`: proposes this host's certificates, waits for a person's decision, and prints the results."""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from textwrap import indent

from msgspec.structs import replace

from acme_manager.agent.cli.migration_run import MigrationRun
from acme_manager.agent.cli.setup_dialogue import confirm, describe_edits, print_lines
from acme_manager.agent.cli.setup_flags import SetupFlags
from acme_manager.agent.cli.setup_session import (
    EXIT_NOT_SERVED,
    NO_SERVICE_NOTICE,
    RETRY_COMMAND,
    ask_for_server,
    build_agent_tls_flags,
)
from acme_manager.agent.setup.agent_files import AgentInstallation
from acme_manager.agent.setup.challenges.routes import find_http_web_server
from acme_manager.agent.setup.enroller import HostEnroller
from acme_manager.agent.setup.inventory.host import take_inventory
from acme_manager.agent.setup.inventory.renewals import advise_stopping
from acme_manager.agent.setup.migration.client import MigrationClient
from acme_manager.agent.setup.migration.proposal import (
    accept_given_names,
    build_proposal,
    choose_candidates,
    describe_lost_settings,
    describe_overridden_reasons,
    describe_proposal,
    describe_unused_certificates,
)
from acme_manager.agent.setup.migration.sites import add_old_file_lines, list_plans, plan_sites
from acme_manager.agent.setup.migration.state import MigratedCertificate, Migration, load_migrations, lock_migrations
from acme_manager.agent.setup.renewal_check import describe_renewal_failures, fetch_renewal_failures
from acme_manager.agent.setup.server_address import plan_server_address_change
from acme_manager.agent.setup.web_servers.change import merge_edits
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.hosts.migration import MigrationState, MigrationStatus, SelectedCertificate, SwitchOutcome

_CONTINUE_ADVICE = f"To continue the migration, run `{RETRY_COMMAND}`."
_UNDO_ADVICE = "To undo the migration, run `sudo acme-manager-client setup --undo`."
_HEARTBEAT_ADVICE = (
    "Renewals now depend on the server, and a stopped server can't notify anybody. To have an external monitor alert "
    "you, add a notification receiver, and run `sudo acme-manager-server init --heartbeat` on each server node."
)


def migrate_host(
    places: AgentInstallation, prompter: SettingPrompter, flags: SetupFlags, retried: Migration | None
) -> int:
    """Start or continue a migration, and return the exit code. Raises AcmeManagerError."""
    enrollment_token = ""
    migration = retried
    if migration is None:
        url, enrollment_token = ask_for_server(prompter, flags)
        new = Migration(id=InvitationCode.parse(enrollment_token).host_id, secret=secrets.token_urlsafe(32), url=url)
        migration = replace(load_migrations(places).get(new.id, new), url=url, pinned_key=flags.pinned_key)
    tls = build_agent_tls_flags(flags, places)
    if tls.client_cert_file or tls.client_key_file:
        migration = replace(migration, client_cert_file=tls.client_cert_file, client_key_file=tls.client_key_file)
    client = MigrationClient(migration.create_enroller(places), migration)
    status = client.find_status() if migration.candidates else None
    if status is None and (retried or migration.certificates):
        raise Conflict("the server has no proposal from this host, or it has expired: run a new install command")
    with nullcontext() if flags.dry_run else lock_migrations(places):
        status = status or _propose(client, enrollment_token, prompter, flags)
        if flags.dry_run:
            print_lines(_describe_dry_run(client, status))
            return 0
        status = _wait_for_confirmation(client, status)
        if enrollment_token:
            _correct_server_address(client.host)
        return _run_migration(client, status)


def _propose(
    client: MigrationClient, enrollment_token: str, prompter: SettingPrompter, flags: SetupFlags
) -> MigrationStatus:
    """Take the inventory, and print the proposal. Unless this is a dry run, submit the proposal."""
    places = client.host.places
    migration = client.migration
    preview = client.preview(enrollment_token)
    inventory = take_inventory(places)
    migration.candidates = choose_candidates(inventory, preview.given_names)
    if not migration.candidates:
        message = "this host has no site or certificate to migrate: add a site, and run the same command again"
        raise Conflict("\n".join([message, *describe_unused_certificates(inventory), *inventory.problems]))
    migration.may_use_port_80 = find_http_web_server() is None
    migration.enrolls_host = not places.config.exists()
    proposed = migration.candidates
    if preview.given_names:
        proposed = {key: accept_given_names(proposed[key]) for key in _list_expected_keys(migration, preview)}
    proposal = build_proposal(proposed, inventory, uses_port_80=migration.may_use_port_80)
    preview = client.preview(enrollment_token, proposal)
    print(f"\nThis host proposes these certificates from the issuer {preview.issuer}, with the owner {preview.owner}:")
    print_lines(describe_proposal(proposal, proposed, preview))
    if flags.dry_run:
        return preview
    # Whoever gives the names in advance has not seen these consequences.
    has_consequences = migration.may_use_port_80 or any(item.stops for item in proposal.certificates)
    has_consequences |= prompter.is_interactive and bool(preview.unselected_reasons)
    if preview.given_names and has_consequences and not confirm(prompter, "Continue?", assume_yes=flags.yes):
        raise Conflict("Nothing was changed. You can run the same command again.")
    migration.save(places)
    return client.propose(enrollment_token, proposal)


def _list_expected_keys(migration: Migration, status: MigrationStatus) -> list[str]:
    """Return the candidates for the names that were given in advance, or else the default selection."""
    candidates = migration.candidates.items()
    if not status.given_names:
        return [
            key for key, candidate in candidates if candidate.reason is None and key not in status.unselected_reasons
        ]
    return [key for key, candidate in candidates if any(map(set(candidate.names).issuperset, status.given_names))]


def _describe_dry_run(client: MigrationClient, status: MigrationStatus) -> Iterator[str]:
    migration = client.migration
    expected = tuple(
        SelectedCertificate(key=key, names=tuple(migration.candidates[key].names))
        for key in _list_expected_keys(migration, status)
    )
    migration.resume(replace(status, certificates=status.certificates or expected))
    certificates = migration.pending
    plans = list_plans(plan_sites(client.host, migration, certificates))
    yield from describe_edits(merge_edits(edit for plan in plans for edit in plan.change.edits))
    yield ""
    for certificate in certificates:
        result = f"can't be migrated: {certificate.detail}" if certificate.outcome else "would be migrated"
        yield f"  {certificate.name}: {result}"
    yield "Nothing was changed, and no enrollment token was used."


def _wait_for_confirmation(client: MigrationClient, status: MigrationStatus) -> MigrationStatus:
    if status.state is MigrationState.PROPOSED:
        print(f"\nConfirm the proposal at {status.confirmation_url}\nor with `acme-manager host confirm {status.id}`.")
        print(f"Waiting for the confirmation. If you stop this command, continue with `{RETRY_COMMAND}`.", flush=True)
        status = client.wait_for_decision()
    if status.state is MigrationState.PROPOSED:
        raise Conflict(f"nobody has confirmed the proposal yet, so nothing was changed. {_CONTINUE_ADVICE}")
    print_lines(f"Warning: {warning}" for warning in status.warnings)
    print_lines(describe_overridden_reasons(status))
    if not status.certificates:
        client.migration.get_file(client.host.places).unlink()
        reason = (
            "the proposal was declined" if status.state is MigrationState.DECLINED else "no certificate is selected"
        )
        raise Conflict(f"{reason}, so nothing was changed. To start again, run a new install command")
    return status


def _correct_server_address(host: HostEnroller) -> None:
    change = plan_server_address_change(host)
    if change:
        print_lines(change.describe())
        change.apply(host)


def _run_migration(client: MigrationClient, status: MigrationStatus) -> int:
    places = client.host.places
    migration = client.migration
    migration.resume(status)
    certificates = migration.certificates.values()
    try:
        if migration.pending:
            MigrationRun(client.host, migration, client).run()
        migrated = [certificate for certificate in certificates if certificate.outcome is SwitchOutcome.MIGRATED]
        print(f"\nMigrated certificates: {len(migrated)} of {len(certificates)}")
        results = add_old_file_lines(places, certificates)
        print_lines(map(_describe_result, results))
        client.report(results)
    except (AcmeManagerError, OSError) as error:
        raise Conflict(f"{error}\n{_CONTINUE_ADVICE}\n{_UNDO_ADVICE}") from None
    except KeyboardInterrupt:
        print(f"\n{_CONTINUE_ADVICE}\n{_UNDO_ADVICE}")
        raise
    migration.is_finished = len(migrated) == len(certificates)
    migration.save(places)
    renewable = _test_renewals(client.host, migrated)
    print()
    if migrated:
        if not places.has_systemd_service:
            print(NO_SERVICE_NOTICE)
        elif renewable:
            print(f"The {'' if renewable == migrated else 'other '}migrated certificates renew automatically.")
        if status.lacks_heartbeat:
            print(_HEARTBEAT_ADVICE)
        print_lines(advise_stopping(renewal for certificate in renewable for renewal in certificate.candidate.renewals))
    if not migration.is_finished:
        print(f"Follow the advice above. Then finish the migration with `{RETRY_COMMAND}`.")
    print(_UNDO_ADVICE)
    return 0 if migration.is_finished and not status.warnings else EXIT_NOT_SERVED


def _test_renewals(host: HostEnroller, certificates: Sequence[MigratedCertificate]) -> Sequence[MigratedCertificate]:
    """Print the failures of the server's renewal test, and return the certificates without a failure."""
    results = fetch_renewal_failures(host, [certificate.selection.entry for certificate in certificates])
    renewable = []
    for certificate, failures in zip(certificates, results, strict=True):
        if failures:
            has_route = bool(certificate.route_server or certificate.uses_port_80)
            print_lines(describe_renewal_failures(certificate.name, failures, has_route=has_route))
        else:
            renewable.append(certificate)
    return renewable


def _describe_result(certificate: MigratedCertificate) -> str:
    renewals = certificate.candidate.renewals
    if certificate.outcome is SwitchOutcome.MIGRATED:
        result = "migrated"
    elif certificate.outcome is SwitchOutcome.MANUAL_STEP:
        result = "installed, but needs a manual step"
    else:
        result = f"not migrated, and stays with {renewals[0].client}" if renewals else "not migrated"
    detail = "\n".join(filter(None, [certificate.detail, *describe_lost_settings(certificate)]))
    return f"  {certificate.name}: {result}\n{indent(detail, '    ')}".rstrip()
