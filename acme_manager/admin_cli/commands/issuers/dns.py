"""`acme-manager dns`: the DNS providers for DNS-01 challenges."""

from __future__ import annotations

import click

from acme_manager.admin_cli.api.client import build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.issuers import dns_credentials
from acme_manager.admin_cli.commands.issuers.stored_settings import print_test_result, request_test
from acme_manager.admin_cli.local_io.output import print_json, print_section
from acme_manager.admin_cli.messages.advice import format_remedy
from acme_manager.admin_cli.messages.errors import CliError, InvalidInput
from acme_manager.admin_cli.parsing.command import Group
from acme_manager.admin_cli.parsing.options import search_argument

group = Group(
    "dns",
    help="Add and test DNS credentials, which wildcard certificates need (DNS-01).",
    examples="""
    acme-manager dns create corp --provider cloudflare --zone example.com
    acme-manager dns list
    """,
)
for _command in dns_credentials.COMMANDS:
    group.add_command(_command)


@group.command(
    "show",
    examples="""
    acme-manager dns show
    # For administrators: also the settings of these credentials
    acme-manager dns show corp
    # Also providers that have no credentials yet
    acme-manager dns show hetzner
    """,
)
@search_argument
@click.pass_obj
def show_setup(session: Session, words: tuple[str, ...]) -> None:
    """Show each issuer's challenge, the values for --dns-challenge, and current DNS problems."""
    setup = session.client.get("/dns", {"q": " ".join(words)})
    if session.json:
        print_json(setup)
        return
    for credentials in setup["credentials"]:
        path = build_path("dns", "credentials", credentials["name"])
        if credentials["name"] in words and session.client.is_admin and session.client.exists(path):
            dns_credentials.print_credentials(session.client.get(path))
    providers = [provider for provider in setup["providers"] if words or provider["ready"]]
    issuer_columns = {"Issuer": "name", "DNS-01": "dns_challenge", "HTTP-01": "http_challenge", "Error": "error"}
    print_section("Default challenges", setup["issuers"], issuer_columns)
    print_section("Credentials", setup["credentials"], {"Name": "name", "Provider": "provider", "Zones": "zones"})
    print_section("Providers", providers, {"Name": "name", "Ready": "ready", "Description": "summary"})
    print_section("Plugins", setup["plugins"], {"Name": "name", "Type": "type", "Missing": "missing_variables"})
    print_section("Problems", setup["problems"], {"Problem": "detail", "Fix": format_remedy})


@group.command(
    "test",
    examples="""
    acme-manager dns test corp
    acme-manager dns test example.com
    acme-manager dns test cloudflare example.com
    """,
)
@click.argument("provider", metavar="CREDENTIALS")
@click.argument("domain", required=False)
@click.option("--owner", default="", metavar="OWNER", help="Use the credentials that are reserved for this owner.")
@click.pass_obj
def check_provider(session: Session, provider: str, domain: str | None, owner: str) -> int:
    """Create a TXT record, wait until it is visible, and remove it. For administrators.

    Without DOMAIN, each zone of the credentials is tested. With DOMAIN, you can also name a provider or a plugin.
    A zone in place of CREDENTIALS selects the credentials that list this zone.
    """
    if domain is not None:
        body = {"provider": provider, "domain": domain, "owner": owner}
        return print_test_result(session, request_test(session, provider, "/dns/test", body))
    if owner:
        raise click.UsageError("--owner needs a DOMAIN")
    return print_test_result(
        session, dns_credentials.CREDENTIALS.test(session, _find_credentials_name(session, provider))
    )


def _find_credentials_name(session: Session, reference: str) -> str:
    """Return the name of the credentials with this name, or else with this zone. Raises CliError."""
    entries = session.admin_client.get_all("/dns/credentials")
    if any(entry["name"] == reference for entry in entries):
        return reference
    zone = reference.lower().removesuffix(".")
    names: list[str] = [entry["name"] for entry in entries if zone in entry["zones"]]
    if not names:
        raise CliError(
            f"the server has no DNS credentials with the name or zone '{reference}'",
            "Run 'acme-manager dns list' to see the names and zones.",
        )
    if len(names) > 1:
        raise InvalidInput(f"several DNS credentials have the zone {zone}", f"Use one of: {', '.join(names)}.")
    return names[0]
