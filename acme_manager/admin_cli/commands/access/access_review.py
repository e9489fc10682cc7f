"""Prints what a person, a token or a team has obtained."""

from __future__ import annotations

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.local_io.output import Columns, print_line, print_note, print_section
from acme_manager.admin_cli.messages.text import format_count, format_relative_time, format_time
from acme_manager.admin_cli.parsing.object_names import format_id
from acme_manager.common.portable.object_ids import DEFAULT_OWNER


def _describe_token(token: JsonObject) -> str:
    if token["sync_issuer"]:
        return f"{token['label']} (may sync with {token['sync_issuer']})"
    return str(token["label"])


def _describe_use(token: JsonObject) -> str:
    hosts = ", ".join(token["hosts"])
    if token["endpoint_count"]:
        return f"{hosts} (checking {format_count(token['endpoint_count'], 'endpoint')})"
    if hosts:
        return hosts
    if token.get("last_used_at"):
        return f"{'yes, ' if token['in_use'] else ''}last used {format_time(token['last_used_at'])}"
    if token["in_use"]:
        return "yes"
    return "unknown" if token.get("usage_unknown") else "no"


_TOKEN_COLUMNS: Columns = {
    "ID": "id",
    "Owner": "owner",
    "Description": _describe_token,
    "In use": _describe_use,
    "On hand-over": lambda token: "keeps its secret" if token["keeps_secret"] else "gets a new secret",
}
_ACCOUNT_COLUMNS: Columns = {
    "ID": "id",
    "Token": "token_id",
    "Registered by": lambda account: (account["origin"] or {}).get("creator", "unknown"),
    "In use for": lambda account: account["certificates"] or "no certificate",
}
_INSTALL_COMMAND_COLUMNS: Columns = {
    "ID": "id",
    "Certificate": lambda command: format_id(command["certificate_id"]) or "proposed by the host",
    "Expires": lambda command: format_relative_time(command["expires_at"]),
}


def print_access_review(review: JsonObject) -> None:
    """Print the credentials and the private keys in an access review."""
    if not (review["tokens"] or review["acme_accounts"] or review["install_commands"]):
        print_line("No tokens, ACME accounts or install commands.")
    token_columns = dict(_TOKEN_COLUMNS)
    if all(token["owner"] == DEFAULT_OWNER for token in review["tokens"]):
        del token_columns["Owner"]
    print_section("Tokens", review["tokens"], token_columns)
    print_section("ACME accounts", review["acme_accounts"], _ACCOUNT_COLUMNS)
    print_section("Install commands", review["install_commands"], _INSTALL_COMMAND_COLUMNS)
    _print_certificates("Private keys that could have been downloaded", review["downloadable_keys"])
    _print_certificates("Certificates that were requested with a CSR", review["own_keys"])
    heading = "Pending CSRs, which the offboarding of their sender cancels. Cancel any order at the CA yourself"
    _print_certificates(heading, review["pending_csrs"])
    _print_certificates("Certificates that were deleted, but are still valid", review["deleted_certificates"])
    if review["deleted_certificates"]["total"]:
        print_note(
            "Another certificate may now have the same ID. To revoke only a deleted certificate, use 'certificate "
            "revoke' with the --deletion-id from 'certificate list-deleted'."
        )
    print_section(
        "Other tokens to check: their origin is unknown, or their owner has this name",
        [{"id": token_id} for token_id in review["unattributed_tokens"]],
        {"ID": "id"},
    )
    print_section(
        "Backups that the person downloaded. If the person also had the storage secret or the backup key, replace all "
        "stored keys and secrets",
        [{"file": name} for name in review["downloaded_backups"]],
        {"File": "file"},
    )
    print_section(
        "Settings that the person added or edited. They stay: check their addresses, and rotate their secrets",
        review["changed_settings"],
        {"Kind": "kind", "Name": "name"},
    )
    print_section(
        "Users whom the person invited, or with the same name. Their keys or links stay valid: remove or reinvite them",
        [{"name": name} for name in review["related_users"]],
        {"User": "name"},
    )
    print_section(
        "Unused invitation links, which end with the person's access. Reinvite the users who still need access",
        [{"name": name} for name in review["unused_invitations"]],
        {"User": "name"},
    )
    for gap in review["history_gaps"]:
        print_note(
            f"Warning: the audit log has a gap from {format_time(gap['since'])} to {format_time(gap['until'])} "
            f"({gap['cause']}). Key downloads, logins, tokens and requests of that period may be missing."
        )
    if not review["key_search_complete"]:
        print_note("Warning: other certificates with a downloaded key may be missing. Repeat the review to continue.")
    if not review["history_complete"]:
        since = f"only back to {format_time(review['history_since'])}" if review["history_since"] else "incompletely"
        print_note(f"Warning: the audit log was searched {since}, so older logins, tokens and requests are missing.")
    elif review["history_expired"]:
        print_note(
            f"Warning: audit entries before {format_time(review['history_since'])} have expired (--audit.keep). "
            "Older key downloads, logins, tokens and requests are missing."
        )


def _print_certificates(heading: str, certificates: JsonObject) -> None:
    labels = [format_id(certificate_id) for certificate_id in certificates["ids"]]
    if len(set(labels)) < len(set(certificates["ids"])):  # only the issuer tells some certificates apart
        labels = certificates["ids"]
    rows = [{"id": label} for label in labels]
    print_section(heading, rows, {"Certificate": "id"})
    if certificates["total"] > len(rows):
        print_line(f"These are the first {len(rows):,} of {certificates['total']:,}.")
