"""`acme-manager dns`: the DNS providers for DNS-01 challenges."""

from __future__ import annotations

import click

from acme_manager.admin_cli.command import Group
from acme_manager.admin_cli.errors import ExitCode
from acme_manager.admin_cli.options import search_argument
from acme_manager.admin_cli.output import print_json, print_section, show_progress
from acme_manager.admin_cli.session import Session

_TEST_TIMEOUT_SECONDS = 120.0

group = Group(
    "dns",
    help="Show and test the DNS providers, which wildcard certificates need (DNS-01).",
    examples="""
    acme-manager dns show
    acme-manager dns test cloudflare example.com
    """,
)


@group.command(
    "show",
    examples="""
    acme-manager dns show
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
    providers = [provider for provider in setup["providers"] if words or provider["ready"]]
    issuer_columns = {"Issuer": "name", "DNS-01": "dns_challenge", "HTTP-01": "http_challenge", "Error": "error"}
    print_section("Default challenges", setup["issuers"], issuer_columns)
    print_section("Credentials", setup["credentials"], {"Name": "name", "Provider": "provider", "Zones": "zones"})
    print_section("Providers", providers, {"Name": "name", "Ready": "ready", "Description": "summary"})
    print_section("Plugins", setup["plugins"], {"Name": "name", "Type": "type", "Missing": "missing_variables"})
    print_section("Problems", setup["problems"], {"Problem": "detail", "Fix": "remedy"})


@group.command("test", examples="acme-manager dns test cloudflare example.com")
@click.argument("provider")
@click.argument("domain")
@click.option("--owner", default="", metavar="OWNER", help="Use the credentials that are reserved for this owner.")
@click.pass_obj
def check_provider(session: Session, provider: str, domain: str, owner: str) -> int:
    """Test a provider: create a TXT record, wait until it is visible, and remove it. For administrators."""
    body = {"provider": provider, "domain": domain, "owner": owner}
    with show_progress(f"Testing {provider}"):
        result = session.admin_client.post("/dns/test", body, timeout_seconds=_TEST_TIMEOUT_SECONDS)
    outcome = "The test passed." if result["ok"] else f"The test failed: {result['error']}"
    session.print_result(result, "\n".join([*result["steps"], outcome]))
    return ExitCode.SUCCESS if result["ok"] else ExitCode.FAILED
