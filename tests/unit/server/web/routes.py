"""The table of all UI routes, with a sample request and the required role for each.

Tests iterate over this table, and fail if a route is missing from it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from urllib.parse import urlencode

import attrs

from tests.fakes.pki_engine import ROOT_FINGERPRINT
from tests.unit.server.api.harness import Api
from tests.unit.server.web.marked_data import MIGRATION_ID


class Role(Enum):
    """The minimum role that a route requires."""

    STRANGER = "has not logged in"
    PUBLIC = "anybody, where ui.public_read is set"
    OWNER = "has logged in"
    SCOPED = "owns it, and has the scope"
    ADMIN = "administrator"


@attrs.frozen(kw_only=True)
class Get:
    """A GET route. `query` selects an object, with the placeholders of `planting.Things`; `html` is False for files."""

    who: Role
    query: Mapping[str, str] = {}
    about_one: bool = False  # belongs to an owner, and is not found for other owners
    html: bool = True
    tabs: Sequence[str] = ()  # values of `tab` that show other data than the default tab


@attrs.frozen(kw_only=True)
class Post:
    """A POST route. `fields` are the values that the form's page would submit."""

    who: Role
    fields: Mapping[str, str] = {}


_NAMED = {"owner": "{owner}", "name": "{name}"}
_ROOT = {"issuer": "private", "fingerprint": ROOT_FINGERPRINT}
_PLAIN = {"owner": "{owner}", "issuer": "test", "domain": "{domain}"}
_ENDPOINT = {"id": "{endpoint}"}
_MONITORED = {"certificate": "{owner}/test/{domain}", "port": "443", "agent": "gateway"}

GETS: Mapping[str, Get] = {
    "ui_home.show_overview_page": Get(who=Role.PUBLIC),
    "ui_silences.show_silence_form": Get(who=Role.SCOPED, query={"id": "{alert}"}, about_one=True),
    "ui_find.show_search_results": Get(who=Role.PUBLIC, query={"q": "{domain}"}),
    "ui_login.show_login_page": Get(who=Role.STRANGER, query={"next": "certificates?q={name}"}),
    "ui_login.begin_oidc_login": Get(who=Role.STRANGER),
    "ui_login.handle_oidc_callback": Get(who=Role.STRANGER, query={"state": "x", "code": "{token}"}),
    "ui_events.stream_change_events": Get(who=Role.PUBLIC, html=False),
    "ui_audit.show_audit_log_page": Get(who=Role.OWNER),
    "ui_readiness.show_compliance_report": Get(who=Role.ADMIN),
    "ui_readiness.export_compliance_csv": Get(who=Role.ADMIN, html=False),
    "ui_readiness.export_compliance_cyclonedx": Get(who=Role.ADMIN, html=False),
    "ui_audit.export_audit_csv": Get(who=Role.OWNER, html=False),
    "ui_audit.show_audit_verification": Get(who=Role.ADMIN),
    "ui_certificates.show_certificates_page": Get(who=Role.PUBLIC),
    "ui_deleted_certificates.show_deleted_certificates_page": Get(who=Role.OWNER),
    "ui_certificates.export_certificates_csv": Get(who=Role.PUBLIC, html=False),
    "ui_hosts.show_hosts_page": Get(who=Role.PUBLIC),
    "ui_hosts.show_host_page": Get(who=Role.PUBLIC, query={"owner": "{owner}", "host": "{host}"}, about_one=True),
    "ui_hosts.show_add_host_page": Get(who=Role.ADMIN),
    "ui_hosts.show_install_commands_page": Get(who=Role.ADMIN),
    "ui_migrations.show_migration_form": Get(who=Role.ADMIN),
    "ui_migrations.show_migration_page": Get(who=Role.ADMIN, query={"id": MIGRATION_ID}),
    "ui_hosts.show_dismiss_hosts_form": Get(who=Role.SCOPED, query={"owner": "{owner}", "host": "{host}"}),
    "ui_hosts.show_remove_host_form": Get(who=Role.ADMIN, query={"id": "{machine}"}),
    "ui_key_moves.show_key_moves_form": Get(who=Role.ADMIN, query={"owner": "{owner}", "host": "{host}"}),
    "ui_emergencies.show_lock_out_host_form": Get(who=Role.ADMIN, query={"owner": "{owner}", "host": "{host}"}),
    "ui_imported_certificates.show_import_form": Get(who=Role.SCOPED, query=_NAMED, about_one=True),
    "ui_imported_certificates.show_automation_form": Get(who=Role.SCOPED, query=_NAMED, about_one=True),
    "ui_imported_certificates.show_csr_form": Get(who=Role.SCOPED, query=_NAMED, about_one=True),
    "ui_imported_certificates.show_csr": Get(who=Role.OWNER, query=_NAMED, about_one=True),
    "ui_imported_certificates.show_csr_list": Get(who=Role.OWNER),
    "ui_emergencies.show_replace_key_form": Get(who=Role.SCOPED, query=_NAMED, about_one=True),
    "ui_health.show_health_page": Get(who=Role.PUBLIC),
    "ui_inventory.show_inventory_page": Get(who=Role.PUBLIC),
    "ui_inventory.export_inventory_csv": Get(who=Role.PUBLIC, html=False),
    "ui_findings.show_discovery_page": Get(who=Role.OWNER, query={"q": "{domain}"}),
    "ui_findings.export_discovery_csv": Get(who=Role.OWNER, html=False),
    "ui_findings.show_discovered_certificate_page": Get(who=Role.OWNER, query={"id": "{seen}"}, about_one=True),
    "ui_findings.show_discovery_import_form": Get(who=Role.OWNER),
    "ui_findings.show_delete_discovered_form": Get(who=Role.SCOPED, query={"id": "{seen}"}, about_one=True),
    "ui_endpoints.show_endpoints_page": Get(who=Role.OWNER),
    "ui_endpoints.show_endpoint_page": Get(who=Role.OWNER, query=_ENDPOINT, about_one=True),
    "ui_endpoints.show_endpoint_form": Get(who=Role.SCOPED),
    "ui_endpoints.show_import_form": Get(who=Role.SCOPED),
    "ui_endpoints.show_monitor_certificate_form": Get(who=Role.SCOPED, query=_MONITORED, about_one=True),
    "ui_endpoints.show_lan_names_form": Get(who=Role.ADMIN, query=_MONITORED),
    "ui_endpoints.show_remove_endpoint_form": Get(who=Role.SCOPED, query=_ENDPOINT, about_one=True),
    "ui_issuers.show_issuers_page": Get(who=Role.PUBLIC),
    "ui_issuers.show_issuer_page": Get(who=Role.PUBLIC, query={"name": "test"}),
    "ui_private_ca.show_revoke_private_certificate_form": Get(who=Role.ADMIN, query={"issuer": "private"}),
    "ui_private_ca.show_private_ca_page": Get(who=Role.ADMIN, query={"issuer": "private"}),
    "ui_private_ca.show_add_root_form": Get(who=Role.ADMIN, query={"issuer": "private"}),
    "ui_private_ca.show_retire_root_form": Get(who=Role.ADMIN, query=_ROOT),
    "ui_issuer_setup.show_issuer_form": Get(who=Role.ADMIN, query={"edited": "planted"}),
    "ui_issuer_setup.show_delete_issuer_form": Get(who=Role.ADMIN, query={"name": "planted"}),
    "ui_dns_credentials.show_dns_credentials_form": Get(who=Role.ADMIN, query={"edited": "planted"}),
    "ui_dns_credentials.show_delete_dns_credentials_form": Get(who=Role.ADMIN, query={"name": "planted"}),
    "ui_dns.show_dns_page": Get(who=Role.PUBLIC),
    "ui_issuers.show_rate_limits_page": Get(who=Role.PUBLIC),
    "ui_backups.show_backups_page": Get(who=Role.ADMIN),
    "ui_cluster.show_cluster_page": Get(who=Role.PUBLIC),
    "ui_cluster.show_remove_node_form": Get(who=Role.ADMIN, query={"name": "node-9"}),
    "ui_token_list.show_tokens_page": Get(who=Role.PUBLIC),
    "ui_token_list.show_token_page": Get(who=Role.ADMIN, query={"id": "{token}"}),
    "ui_tokens.show_create_token_form": Get(who=Role.ADMIN),
    "ui_tokens.show_replace_token_form": Get(who=Role.ADMIN, query={"id": "{token}"}),
    "ui_machine_tokens.show_agent_token_form": Get(who=Role.ADMIN),
    "ui_machine_tokens.show_acme_client_form": Get(who=Role.ADMIN),
    "ui_tokens.show_extend_token_form": Get(who=Role.ADMIN, query={"id": "{token}"}),
    "ui_tokens.show_rotate_token_form": Get(who=Role.ADMIN, query={"id": "{token}"}),
    "ui_tokens.show_limit_token_reading_form": Get(who=Role.ADMIN, query={"id": "{token}"}),
    "ui_tokens.show_revoke_token_form": Get(who=Role.ADMIN, query={"id": "{token}"}),
    "ui_users.show_users_page": Get(who=Role.ADMIN),
    "ui_offboarding.show_offboarding_page": Get(who=Role.ADMIN),
    "ui_offboarding.show_access_review_page": Get(who=Role.ADMIN, query={"team": "{owner}"}),
    "ui_offboarding.show_demote_form": Get(who=Role.ADMIN, query={"id": "planted"}),
    "ui_offboarding.show_offboard_form": Get(who=Role.ADMIN, query={"user": "{owner}"}),
    "ui_restore_review.show_restore_review_page": Get(who=Role.ADMIN),
    "ui_teams.show_teams_page": Get(who=Role.ADMIN),
    "ui_teams.show_team_page": Get(who=Role.ADMIN, query={"owner": "{owner}"}),
    "ui_teams.show_team_form": Get(who=Role.ADMIN, query={"owner": "{owner}"}),
    "ui_teams.show_delete_team_form": Get(who=Role.ADMIN, query={"owner": "{owner}"}),
    "ui_approvals.show_approvals_page": Get(who=Role.OWNER),
    "ui_approvals.show_deny_request_form": Get(who=Role.SCOPED, query={"id": "x"}, about_one=True),
    "ui_approvals.show_withdraw_request_form": Get(who=Role.SCOPED, query={"id": "x"}, about_one=True),
    "ui_certificate.show_certificate_page": Get(
        who=Role.PUBLIC, query=_NAMED, about_one=True, tabs=("deployments", "history", "installation")
    ),
    "ui_certificate_changes.show_certificate_request_form": Get(who=Role.SCOPED, query=_PLAIN, about_one=True),
    "ui_certificate_changes.show_update_certificate_form": Get(who=Role.SCOPED, query=_NAMED, about_one=True),
    "ui_certificate_changes.show_revoke_certificate_form": Get(who=Role.SCOPED, query=_NAMED, about_one=True),
    "ui_certificate_changes.show_delete_certificate_form": Get(who=Role.SCOPED, query=_NAMED, about_one=True),
    "ui_certificate_downloads.download_certificate_pem": Get(
        who=Role.SCOPED, query=_PLAIN | {"part": "leaf"}, about_one=True, html=False
    ),
    "ui_certificate_downloads.show_pkcs12_password_form": Get(who=Role.SCOPED, query=_PLAIN, about_one=True),
    "ui_certificate_downloads.show_csr_copy_form": Get(who=Role.SCOPED, query=_PLAIN, about_one=True),
    "ui_certificate_downloads.show_key_form": Get(who=Role.SCOPED, query=_PLAIN, about_one=True),
    "ui_certificate.show_revoke_earlier_versions_form": Get(who=Role.SCOPED, query=_NAMED, about_one=True),
    "ui_operations.show_bulk_operations_page": Get(who=Role.ADMIN),
    "ui_acme_clients.show_pending_acme_clients": Get(who=Role.ADMIN),
    "ui_acme_clients.show_deny_acme_client_form": Get(who=Role.ADMIN, query={"account": "x"}),
    "ui_acme_clients.show_clear_pending_acme_clients_form": Get(who=Role.ADMIN),
    "ui_notifications.show_notifications_page": Get(who=Role.ADMIN),
    "ui_notifications.show_receiver_form": Get(who=Role.ADMIN, query={"edited": "planted"}),
    "ui_notifications.show_delete_receiver_form": Get(who=Role.ADMIN, query={"name": "planted"}),
    "ui_operations.show_bulk_operation_details": Get(who=Role.ADMIN, query={"id": "{operation}"}),
    "ui_operations.show_bulk_operation_form": Get(who=Role.ADMIN, query={"owners": "{owner}"}),
    "ui_operations.show_abort_bulk_operation_form": Get(who=Role.ADMIN, query={"id": "{operation}"}),
}

POSTS: Mapping[str, Post] = {
    "ui_login.submit_logout": Post(who=Role.OWNER),
    "ui_login.submit_switch_owner": Post(who=Role.OWNER),
    "ui_cluster.submit_remove_node": Post(who=Role.ADMIN, fields={"name": "node-9", "typed": "node-9"}),
    "ui_imported_certificates.submit_import": Post(who=Role.SCOPED, fields=_NAMED),
    "ui_imported_certificates.submit_automation": Post(who=Role.SCOPED, fields=_NAMED | {"new_issuer": "test"}),
    "ui_imported_certificates.submit_csr": Post(who=Role.SCOPED, fields=_NAMED),
    "ui_imported_certificates.submit_cancel_csr": Post(who=Role.SCOPED, fields=_NAMED | {"typed": "{name}"}),
    "ui_backups.submit_backup_download": Post(who=Role.ADMIN),
    "ui_backups.submit_backup_job_removal": Post(who=Role.ADMIN),
    "ui_home.submit_dismiss_follow_up": Post(who=Role.ADMIN, fields={"id": "{alert}"}),
    "ui_cluster.submit_storage_resync": Post(who=Role.ADMIN),
    "ui_private_ca.submit_revoke_private_certificate": Post(
        who=Role.ADMIN, fields={"issuer": "private", "serial": "abc"}
    ),
    "ui_private_ca.submit_add_ca_root": Post(who=Role.ADMIN, fields={"issuer": "private"}),
    "ui_private_ca.submit_retire_ca_root": Post(who=Role.ADMIN, fields=_ROOT | {"typed": "retire"}),
    "ui_issuer_setup.submit_save_issuer": Post(who=Role.ADMIN, fields={"ca": "other", "name": "{name}"}),
    "ui_issuer_setup.submit_test_issuer": Post(who=Role.ADMIN, fields={"name": "test"}),
    "ui_issuer_setup.submit_default_issuer": Post(who=Role.ADMIN, fields={"name": "test"}),
    "ui_issuer_setup.submit_inherit_grants": Post(who=Role.ADMIN, fields={"name": "test"}),
    "ui_issuer_setup.submit_delete_issuer": Post(who=Role.ADMIN, fields={"name": "planted"}),
    "ui_dns_credentials.submit_save_dns_credentials": Post(
        who=Role.ADMIN, fields={"provider": "rfc2136", "name": "{name}"}
    ),
    "ui_dns_credentials.submit_test_dns_credentials": Post(who=Role.ADMIN, fields={"name": "{name}"}),
    "ui_dns_credentials.submit_delete_dns_credentials": Post(who=Role.ADMIN, fields={"name": "planted"}),
    "ui_dns.submit_dns_provider_test": Post(who=Role.ADMIN, fields={"domain": "{domain}", "provider": "rfc2136"}),
    "ui_tokens.submit_create_token": Post(
        who=Role.ADMIN, fields={"username": "{owner}", "scope": "read", "duration": "1d"}
    ),
    "ui_tokens.submit_replace_token": Post(
        who=Role.ADMIN, fields={"id": "{token}", "username": "{owner}", "scope": "read"}
    ),
    "ui_machine_tokens.submit_create_agent_token": Post(who=Role.ADMIN, fields={"username": "{owner}"}),
    "ui_machine_tokens.submit_create_acme_client": Post(
        who=Role.ADMIN, fields={"username": "{owner}", "domains": "{domain}"}
    ),
    "ui_tokens.submit_extend_token": Post(who=Role.ADMIN, fields={"id": "{token}", "duration": "never"}),
    "ui_tokens.submit_rotate_token": Post(who=Role.ADMIN, fields={"id": "{token}"}),
    "ui_tokens.submit_limit_token_reading": Post(who=Role.ADMIN, fields={"id": "{token}"}),
    "ui_tokens.submit_allow_token_renewal": Post(who=Role.ADMIN, fields={"id": "{token}"}),
    "ui_tokens.submit_revoke_token": Post(who=Role.ADMIN, fields={"id": "{token}", "typed": "{owner}"}),
    "ui_users.submit_add_user": Post(who=Role.ADMIN, fields={"name": "{owner}", "role": "viewer"}),
    "ui_users.submit_user_role": Post(who=Role.ADMIN, fields={"id": "{owner}", "role": "viewer"}),
    "ui_users.submit_reinvite_user": Post(who=Role.ADMIN, fields={"id": "{owner}"}),
    "ui_offboarding.submit_offboard": Post(who=Role.ADMIN, fields={"user": "{owner}"}),
    "ui_offboarding.submit_demote": Post(who=Role.ADMIN, fields={"id": "planted"}),
    "ui_offboarding.submit_readmit": Post(who=Role.ADMIN, fields={"user": "{owner}"}),
    "ui_restore_review.submit_complete_restore_review": Post(who=Role.ADMIN),
    "ui_home.submit_change_checklist_steps": Post(who=Role.ADMIN, fields={"steps": "dns"}),
    "ui_teams.submit_save_team": Post(who=Role.ADMIN, fields={"owner": "{owner}"}),
    "ui_teams.submit_delete_team": Post(who=Role.ADMIN, fields={"owner": "{owner}"}),
    "ui_teams.submit_team_contact": Post(who=Role.ADMIN, fields={"contact": "{owner}"}),
    "ui_approvals.submit_approve_request": Post(who=Role.SCOPED, fields={"id": "x"}),
    "ui_approvals.submit_deny_request": Post(who=Role.SCOPED, fields={"id": "x"}),
    "ui_approvals.submit_withdraw_request": Post(who=Role.SCOPED, fields={"id": "x"}),
    "ui_approvals.submit_dismiss_queued_request": Post(who=Role.SCOPED, fields={"key": "{owner}/test/{domain}"}),
    "ui_acme_clients.show_eab_credentials": Post(who=Role.ADMIN, fields={"id": "{token}"}),
    "ui_acme_clients.submit_approve_acme_client": Post(who=Role.ADMIN, fields={"account": "x", "token": "{token}"}),
    "ui_acme_clients.submit_deny_acme_client": Post(who=Role.ADMIN, fields={"account": "x"}),
    "ui_acme_clients.submit_clear_pending_acme_clients": Post(who=Role.ADMIN),
    "ui_certificate_changes.submit_certificate_request": Post(
        who=Role.SCOPED, fields=_PLAIN | {"domain": "new.{domain}"}
    ),
    "ui_certificate_changes.show_request_preflight_results": Post(
        who=Role.SCOPED, fields=_PLAIN | {"domain": "new.{domain}"}
    ),
    "ui_certificate_changes.submit_cancel_order": Post(who=Role.SCOPED, fields=_PLAIN),
    "ui_certificate_changes.submit_dismiss_failed_request": Post(
        who=Role.SCOPED, fields=_PLAIN | {"domain": "new.{domain}"}
    ),
    "ui_certificate_changes.submit_update_certificate": Post(who=Role.SCOPED, fields=_PLAIN | {"labels": "a=b"}),
    "ui_certificate_changes.show_certificate_update_preview": Post(who=Role.SCOPED, fields=_PLAIN | {"labels": "a=b"}),
    "ui_certificate_downloads.submit_forget_copy": Post(who=Role.SCOPED, fields=_PLAIN | {"place": "NAS"}),
    "ui_certificate.submit_pause_renewal": Post(who=Role.SCOPED, fields=_PLAIN),
    "ui_certificate.submit_resume_renewal": Post(who=Role.SCOPED, fields=_PLAIN),
    "ui_certificate.submit_renew_certificate": Post(who=Role.SCOPED, fields=_PLAIN),
    "ui_certificate.show_renewal_check": Post(who=Role.SCOPED, fields=_PLAIN),
    "ui_certificate.submit_revoke_earlier_versions": Post(who=Role.SCOPED, fields=_PLAIN),
    "ui_certificate_changes.submit_revoke_certificate": Post(
        who=Role.SCOPED, fields=_PLAIN | {"reason": "superseded", "confirm": "{domain}"}
    ),
    "ui_certificate_changes.submit_delete_certificate": Post(who=Role.SCOPED, fields=_PLAIN | {"confirm": "{domain}"}),
    "ui_deleted_certificates.submit_restore_certificate": Post(who=Role.SCOPED, fields=_PLAIN),
    "ui_silences.submit_silence": Post(who=Role.SCOPED, fields={"id": "{alert}", "duration": "1h", "reason": "{name}"}),
    "ui_silences.submit_end_silence": Post(who=Role.SCOPED, fields={"id": "{alert}"}),
    "ui_tokens.show_token_coverage": Post(who=Role.ADMIN, fields={"username": "{owner}", "domains": "{domain}"}),
    "ui_home.submit_retry_failed_certificates": Post(who=Role.SCOPED, fields=_PLAIN),
    "ui_home.submit_dismiss_failed_requests": Post(who=Role.SCOPED, fields=_PLAIN | {"domain": "new.{domain}"}),
    "ui_hosts.submit_dismiss_hosts": Post(who=Role.SCOPED, fields={"owner": "{owner}", "host": "{host}"}),
    "ui_hosts.submit_redeploy_certificates": Post(who=Role.SCOPED, fields={"owner": "{owner}", "host": "{host}"}),
    "ui_hosts.submit_generate_install_command": Post(who=Role.ADMIN, fields={"certificate": "{owner}/test/{domain}"}),
    "ui_hosts.submit_cancel_install_command": Post(who=Role.ADMIN, fields={"id": "0" * 32}),
    "ui_migrations.submit_create_migration": Post(
        who=Role.ADMIN, fields={"owner": "{owner}", "issuer": "test", "names": "{domain}"}
    ),
    "ui_migrations.submit_confirm_migration": Post(who=Role.ADMIN, fields={"id": MIGRATION_ID, "keys": "{name}"}),
    "ui_migrations.submit_decline_migration": Post(who=Role.ADMIN, fields={"id": "0" * 32}),
    "ui_sync_permissions.submit_sync_permission": Post(
        who=Role.ADMIN, fields={"owner": "{owner}", "host": "{host}", "allow_sync": "on", "issuer": "test"}
    ),
    "ui_sync_permissions.submit_grants": Post(
        who=Role.ADMIN,
        fields={"owner": "{owner}", "host": "{host}", "grant_names": "granted.example", "grant_issuer": "test"},
    ),
    "ui_hosts.submit_remove_host": Post(who=Role.ADMIN, fields={"machine": "{machine}:x", "typed": "{owner}"}),
    "ui_key_moves.submit_key_moves": Post(who=Role.ADMIN, fields={"owner": "{owner}", "host": "{host}"}),
    "ui_emergencies.submit_lock_out_host": Post(who=Role.ADMIN, fields={"owner": "{owner}", "host": "{host}"}),
    "ui_emergencies.submit_replace_key": Post(who=Role.SCOPED, fields=_PLAIN | {"reason": "keyCompromise"}),
    "ui_findings.submit_ignore_discovered_certificate": Post(
        who=Role.SCOPED, fields={"id": "{seen}", "why": "x", "until": "2027-11-24"}
    ),
    "ui_findings.submit_discovery_import": Post(who=Role.OWNER, fields={"text": "nothing"}),
    "ui_findings.submit_assign_discovered_certificate": Post(
        who=Role.ADMIN, fields={"id": "{seen}", "owner": "{owner}"}
    ),
    "ui_findings.submit_delete_discovered_certificate": Post(who=Role.SCOPED, fields={"id": "{seen}"}),
    "ui_endpoints.submit_check_endpoint": Post(who=Role.SCOPED, fields=_ENDPOINT),
    "ui_endpoints.submit_save_endpoint": Post(
        who=Role.SCOPED, fields={"owner": "{owner}", "address": "{domain}", "agent": "gateway"}
    ),
    "ui_endpoints.submit_import_endpoints": Post(who=Role.SCOPED, fields={"owner": "{owner}", "text": "{domain}"}),
    "ui_endpoints.submit_monitor_certificate": Post(who=Role.SCOPED, fields=_MONITORED),
    "ui_endpoints.submit_confirm_lan_names": Post(who=Role.ADMIN, fields=_MONITORED),
    "ui_endpoints.submit_remove_endpoint": Post(who=Role.SCOPED, fields=_ENDPOINT),
    "ui_notifications.submit_save_receiver": Post(who=Role.ADMIN, fields={"name": "{name}", "url": "{domain}"}),
    "ui_notifications.submit_pause_receiver": Post(who=Role.ADMIN, fields={"name": "planted"}),
    "ui_notifications.submit_resume_receiver": Post(who=Role.ADMIN, fields={"name": "planted"}),
    "ui_notifications.submit_delete_receiver": Post(who=Role.ADMIN, fields={"name": "planted"}),
    "ui_notifications.submit_test_notification": Post(who=Role.ADMIN, fields={"name": "operations"}),
    "ui_operations.show_prefilled_bulk_operation_form": Post(who=Role.ADMIN, fields={"serials": "01,02"}),
    "ui_operations.show_bulk_labels_form": Post(who=Role.ADMIN, fields={"serials": "01,02"}),
    "ui_operations.submit_bulk_label_change": Post(who=Role.ADMIN, fields={"owners": "{owner}", "add": "a=b"}),
    "ui_operations.show_bulk_transfer_form": Post(who=Role.ADMIN, fields={"serials": "01,02"}),
    "ui_operations.submit_bulk_owner_transfer": Post(who=Role.ADMIN, fields={"owners": "{owner}", "to": "{owner}"}),
    "ui_operations.submit_preview_bulk_operation": Post(who=Role.ADMIN, fields={"kind": "renew", "owners": "{owner}"}),
    "ui_operations.submit_start_bulk_operation": Post(
        who=Role.ADMIN, fields={"kind": "renew", "owners": "{owner}", "typed": "3"}
    ),
    "ui_operations.submit_pause_bulk_operation": Post(who=Role.ADMIN, fields={"id": "{operation}"}),
    "ui_operations.submit_resume_bulk_operation": Post(who=Role.ADMIN, fields={"id": "{operation}"}),
    "ui_operations.submit_abort_bulk_operation": Post(who=Role.ADMIN, fields={"id": "{operation}", "typed": "abort"}),
    "ui_certificate_downloads.submit_csr_copy": Post(who=Role.SCOPED, fields=_PLAIN),
    "ui_certificate_downloads.download_private_key": Post(who=Role.SCOPED, fields=_PLAIN),
    "ui_certificate_downloads.download_pkcs12": Post(
        who=Role.SCOPED, fields=_PLAIN | {"password": "a password of some length"}
    ),
}

ELSEWHERE = frozenset(
    {
        "ui_login.submit_login",
        "ui_users.show_invitation_page",
        "ui_users.submit_invitation",
        "ui_assets.serve_static_asset",
        "ui_home.redirect_to_trailing_slash",
        "ui_heatmap.serve_heatmap_image",
        "ui_heatmap.redirect_to_heatmap_selection",
        "ui_manual.redirect_to_manual_folder",
        "ui_manual.serve_manual_file",
        "ui_manual.redirect_to_manual_index",
    }
    | {"original.index", "original.certificates", "original.tokens"}
)
"""Routes with their own tests: the login, public files, images and redirects."""


def page_routes(api: Api) -> Iterator[tuple[str, str, str]]:
    """Return the method, path below `/ui/` and endpoint of every route outside the API."""
    for rule in api.app.url_map.iter_rules():
        if rule.endpoint.startswith(("ui_", "original.")) and rule.endpoint not in ELSEWHERE:
            for method in (rule.methods or set()) - {"HEAD", "OPTIONS"}:
                yield method, str(rule).removeprefix("/ui").removeprefix("/"), rule.endpoint


def fill_placeholders(texts: Mapping[str, str], places: Mapping[str, str]) -> dict[str, str]:
    """Fill in the placeholders of a query or form."""
    return {name: text.format(**places) for name, text in texts.items()}


def get_routes(api: Api) -> Sequence[tuple[str, Get]]:
    """Return all GET routes by path. A page with tabs has an entry for each tab."""
    routes = []
    for method, path, endpoint in page_routes(api):
        if method == "GET" and endpoint in GETS:
            route = GETS[endpoint]
            routes += [(path, attrs.evolve(route, query={**route.query, "tab": tab})) for tab in route.tabs]
            routes.append((path, route))
    return routes


def post_routes(api: Api) -> Sequence[tuple[str, Post]]:
    """Return all POST routes by path."""
    return [
        (path, POSTS[endpoint]) for method, path, endpoint in page_routes(api) if method == "POST" and endpoint in POSTS
    ]


def address_of(path: str, one: Get, places: Mapping[str, str]) -> str:
    """Return the URL of a page, with its placeholders filled in."""
    query = urlencode(fill_placeholders(one.query, places))
    return f"{path}?{query}" if query else path
