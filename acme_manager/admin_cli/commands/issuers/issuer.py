"""`acme-manager issuer`: the configured CAs, and the administration of a private CA."""

from __future__ import annotations

import click

from acme_manager.admin_cli.api.client import JsonObject, build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.issuers import issuer_settings
from acme_manager.admin_cli.local_io.files import read_pem_blocks
from acme_manager.admin_cli.local_io.output import (
    Colored,
    Columns,
    print_fields,
    print_json,
    print_note,
    print_or_save,
    print_section,
)
from acme_manager.admin_cli.messages.errors import CliError, InvalidInput
from acme_manager.admin_cli.messages.text import format_command, format_count, format_relative_time, format_time
from acme_manager.admin_cli.parsing.command import Group
from acme_manager.admin_cli.parsing.object_names import format_id
from acme_manager.admin_cli.parsing.options import limit_option, output_option, search_argument
from acme_manager.admin_cli.prompts.confirmation import (
    IRREVERSIBLE,
    confirm_action,
    confirmation_options,
    request_impacts,
    require_existing,
)
from acme_manager.common.portable.existing_root import OFFLINE_REVOCATION_ADVICE

_ROOT_COLUMNS: Columns = {
    "Fingerprint": "fingerprint",
    "Subject": "subject",
    "Expires": lambda root: format_time(root["not_after"]),
    "Signs": "signs",
    "Retired": "retired",
}

group = Group(
    "issuer",
    help="Add, test and list certificate authorities (CAs), and manage a private CA.",
    examples="""
    acme-manager issuer create letsencrypt --ca letsencrypt --contact you@example.com
    acme-manager issuer list
    acme-manager issuer download private-client -o CA.pem
    """,
)
_issuer_argument = click.argument("name", metavar="ISSUER")


def _describe_health(issuer: JsonObject) -> Colored:
    health = issuer.get("health")
    if health is None:
        return Colored("not checked yet", None)
    if not health["ok"]:
        return Colored("failing", "red")
    if health.get("order_failed_at"):
        return Colored("last order failed", "yellow")
    return Colored("warning", "yellow") if health.get("warning") or issuer["paused"] else Colored("healthy", "green")


def _describe_type(issuer: JsonObject) -> str:
    return "ACME" if issuer["ca_dir_url"].startswith("http") else "private CA"


@group.command("list", examples="acme-manager issuer list")
@click.pass_obj
def list_issuers(session: Session) -> None:
    """List the issuers with their health."""
    columns: Columns = {"Issuer": "name", "Type": _describe_type, "Health": _describe_health, "CA": "ca_dir_url"}
    issuers = session.client.get("/issuers")
    if any(issuer.get("default") for issuer in issuers):
        columns = {**columns, "Default": lambda issuer: issuer.get("default")}
    session.print_list(
        issuers,
        columns,
        empty="No issuers. To add one, see 'acme-manager issuer create --help'.",
    )


@group.command("show", examples="acme-manager issuer show letsencrypt")
@_issuer_argument
@click.pass_obj
def show_issuer(session: Session, name: str) -> None:
    """Show an issuer with its errors and the remaining capacity of its rate limits."""
    issuer = next((issuer for issuer in session.client.get("/issuers") if issuer["name"] == name), None)
    if issuer is None:
        raise CliError(f"there is no issuer '{name}'", "Run 'acme-manager issuer list' to see the issuers.")
    if session.json:
        print_json(issuer)
        return
    print_fields(
        [
            ("Issuer", name),
            ("Type", _describe_type(issuer)),
            ("CA", issuer["ca_dir_url"]),
            ("Account", issuer.get("account")),
            ("Health", _describe_health(issuer)),
            ("Error", issuer.get("health", {}).get("error")),
            ("Warning", issuer.get("health", {}).get("warning")),
            ("Default", issuer.get("default", False)),
            ("Restricted", issuer.get("restricted", False)),
            ("Source", issuer.get("source")),
            ("Fallback", issuer.get("fallback")),
        ]
    )
    print_section("Rate limits", issuer["budget"], {"Limit": "limit", "For": "about", "Left": "left", "Of": "count"})
    print_section("Paused", issuer["paused"], {"For": "about", "Until": lambda pause: format_time(pause["until"])})


for _command in issuer_settings.COMMANDS:
    group.add_command(_command)


@group.command("list-rate-limits", examples="acme-manager issuer list-rate-limits example.com")
@search_argument
@limit_option
@click.pass_obj
def list_rate_limits(session: Session, words: tuple[str, ...], limit: int | None) -> None:
    """List the usage of this server's own order rate limit, by certificate."""
    columns: Columns = {
        "Certificate": lambda usage: format_id(usage["certificate"]["id"]),
        "Orders": lambda usage: f"{usage['orders']}/{usage['max_orders']}",
        "Resets": lambda usage: format_relative_time(usage["window_end"]),
    }
    usages = session.client.get_all("/rate-limits", {"q": " ".join(words)}, limit=limit)
    session.print_list(usages, columns, empty="No orders count against the rate limit.")


@group.command(
    "download",
    examples="""
    acme-manager issuer download private-client -o CA.pem
    acme-manager issuer download private-client --crl -o CA.crl
    """,
)
@_issuer_argument
@click.option("--crl", is_flag=True, help="Get the certificate revocation lists instead of the roots.")
@output_option
@click.pass_obj
def download_trust(session: Session, name: str, crl: bool, output: str) -> None:
    """Download the root certificates or the CRLs of a private CA, in PEM."""
    bundle = session.client.get(build_path("issuers", name, "trust"))
    if session.json and output == "-":
        print_json(bundle)
    else:
        print_or_save([bundle["revoked" if crl else "roots"].encode()], output)


@group.command(
    "revoke",
    examples="""
    acme-manager issuer revoke private-client --file contractor.crt
    acme-manager issuer revoke private-client --serial 3b:9f:0c:6e
    """,
)
@_issuer_argument
@click.option("--file", "file_name", type=click.Path(readable=False), metavar="FILE", help="The certificate, in PEM.")
@click.option("--serial", metavar="HEX", help="The certificate's serial number.")
@click.option("--force", is_flag=True, help="Revoke a serial number that neither the server nor the CA knows.")
@confirmation_options
@click.pass_obj
def revoke(session: Session, name: str, file_name: str | None, serial: str | None, force: bool, yes: bool) -> None:
    """Revoke any certificate of a private CA, even if the server has no record of it."""
    if bool(file_name) == bool(serial):
        raise InvalidInput("give either --file or --serial")
    body = (
        {"certificate": read_pem_blocks(file_name, "CERTIFICATE", needs_order=True)[0]}
        if file_name
        else {"serial": serial}
    )
    serial = serial or _read_serial(str(body["certificate"]), str(file_name))
    impacts = request_impacts(session, session.admin_client, "revoke", issuer=name, serials=[serial])
    action = f"Revoke the certificate {file_name or serial} of {name}"
    confirm_action(session, action, yes=yes, warning=IRREVERSIBLE, impacts=impacts)
    result = session.admin_client.post(build_path("issuers", name, "revocations"), {**body, "force": force})
    verb = "Already revoked:" if result["already_revoked"] else "Revoked"
    message = f"{verb} {result['subject'] or 'the certificate'}, serial {result['serial']}."
    is_unknown = force and not result["subject"]
    if is_unknown and not result["already_revoked"]:
        message = f"Revoked the serial {result['serial']}, but only if this server's CA has signed the certificate."
    session.print_result(result, message)
    if is_unknown:
        print_note(
            "The serial number is on the CRLs of the CAs that the server has. That has no effect on a certificate "
            "under a root that a restore has lost. To remove such a root from the hosts, run: "
            + format_command("issuer", "retire-root", name, "FINGERPRINT", "--lost")
        )
        print_note(OFFLINE_REVOCATION_ADVICE)


@group.command("restore-revocations", examples="acme-manager issuer restore-revocations private-client CA.crl")
@_issuer_argument
@click.argument("file_name", type=click.Path(readable=False), metavar="FILE")
@click.pass_obj
def restore_revocations(session: Session, name: str, file_name: str) -> None:
    """Restore revocations that were lost with a backup, from a host's CRL file."""
    path = build_path("issuers", name, "revocations", "restore")
    results = [session.client.post(path, {"crl": crl}) for crl in read_pem_blocks(file_name, "X509 CRL")]
    restored = sum(result["restored"] for result in results)
    session.print_result({"restored": restored}, f"Restored {format_count(restored, 'revocation')}.")


def _read_serial(certificate_pem: str, file_name: str) -> str:
    from acme_manager.admin_cli.local_io.x509 import decode_pem, parse_certificate

    try:
        return f"{parse_certificate(decode_pem(certificate_pem.encode())).serial_number:x}"
    except ValueError:
        raise InvalidInput(f"the certificate in {file_name} is damaged", "Export the certificate again.") from None


@group.command("list-roots", examples="acme-manager issuer list-roots private-client")
@_issuer_argument
@click.pass_obj
def list_roots(session: Session, name: str) -> None:
    """List the root certificates of a private CA."""
    session.print_list(session.admin_client.get(build_path("issuers", name, "roots")), _ROOT_COLUMNS, empty="No roots.")


@group.command("add-root", examples="acme-manager issuer add-root private-client")
@_issuer_argument
@confirmation_options
@click.pass_obj
def add_root(session: Session, name: str, yes: bool) -> None:
    """Start a root rotation: create a new root for the built-in private CA."""
    session.admin_client.get(build_path("issuers", name, "roots"))  # fails for any other issuer
    warning = "It signs after seven days, and clients must trust it by then."
    confirm_action(session, f"Create a new root for {name}", yes=yes, warning=warning)
    session.print_list(session.admin_client.post(build_path("issuers", name, "roots")), _ROOT_COLUMNS, empty="")


@group.command("retire-root", examples='acme-manager issuer retire-root private-client "$FINGERPRINT"')
@_issuer_argument
@click.argument("fingerprint")
@click.option("--force", is_flag=True, help="Retire the root even if certificates under it are in use.")
@click.option("--lost", is_flag=True, help="Retire a root that agents still trust, but that a restore has lost.")
@confirmation_options
@click.pass_obj
def retire_root(session: Session, /, name: str, fingerprint: str, force: bool, lost: bool, yes: bool) -> None:
    """Retire a root of a private CA, so that hosts refuse all certificates under that root."""
    impacts = request_impacts(session, session.admin_client, "retire", issuer=name, root=fingerprint)
    if not lost:
        require_existing(session, impacts)
    confirm_action(session, f"Retire the root {fingerprint} of {name}", yes=yes, warning=IRREVERSIBLE, impacts=impacts)
    body = {"fingerprint": fingerprint, "force": force, "lost": lost}
    session.admin_client.post(build_path("issuers", name, "roots", "retire"), body)
    session.print_result({"issuer": name, "fingerprint": fingerprint}, f"Retired the root {fingerprint}.")
