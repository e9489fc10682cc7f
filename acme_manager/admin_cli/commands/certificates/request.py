"""`acme-manager certificate request`: orders a new certificate."""

from __future__ import annotations

import re
from typing import Any

import click

from acme_manager.admin_cli.api.client import ORDER_TIMEOUT_SECONDS, ApiClient, JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.lookup import (
    CertificateRef,
)
from acme_manager.admin_cli.commands.certificates.order import follow_order, print_order_result
from acme_manager.admin_cli.commands.certificates.preflight import (
    check_request,
    choose_dns_challenge,
    choose_issuer,
    prepare_request,
    print_notes_and_warnings,
    report_blockers,
    warn_about_risks,
)
from acme_manager.admin_cli.commands.certificates.settings import (
    encode_names,
    encode_settings,
    reject_dry_run_without_checks,
    setting_options,
    skip_checks_option,
    warn_about_zero_renewal_days,
)
from acme_manager.admin_cli.declarative.model import NEW_CERTIFICATE_DEFAULTS
from acme_manager.admin_cli.local_io.output import (
    ask_yes_or_no,
    can_prompt,
    confirm,
    print_note,
)
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.admin_cli.parsing.command import command
from acme_manager.admin_cli.parsing.object_names import split_owner, split_owner_of_address

_SPIFFE_SCHEME = "spiffe://"


@command(
    "request",
    examples="""
    acme-manager certificate request www.example.com example.com
    # A wildcard, which needs DNS-01. Check the request first
    acme-manager certificate request '*.example.com' example.com --name wildcard --dry-run
    acme-manager certificate request '*.example.com' example.com --name wildcard
    # A client certificate (mutual TLS) from the private CA; 'issuer list' shows the issuers
    acme-manager certificate request payments-worker --issuer private-client
    # With your own key
    acme-manager certificate request shop.example.com --csr shop.csr
    # A protected name, which needs an approval
    acme-manager certificate request api.pay.example.com --purpose 'New checkout'
    """,
)
@click.argument("domains", nargs=-1, required=True, metavar="DOMAIN...")
@click.option(
    "--issuer", metavar="ISSUER", help="The CA. Default: the default issuer, or the only one that suits the names."
)
@click.option("--owner", metavar="OWNER", help="Needed only if the server has several owners.")
@click.option("--name", metavar="NAME", help="An identifier that lets you change the issuer and domain later.")
@setting_options
@click.option("--dry-run", is_flag=True, help="Check the names, DNS, CAA records and rate limits, and order nothing.")
@skip_checks_option
@click.pass_obj
def request_certificate(
    session: Session,
    /,
    domains: tuple[str, ...],
    owner: str | None,
    purpose: str | None,
    dry_run: bool,
    skip_checks: bool,
    **settings: Any,
) -> int:
    """Request a server, wildcard or client certificate, and wait until it is issued.

    The server generates the private key unless you give a CSR, and renews the certificate automatically. Get the files
    with 'acme-manager certificate download'.

    If a name is protected, an approval request is sent, and the exit code is 5. The server issues the
    certificate as soon as the request is approved.
    """
    reject_dry_run_without_checks(dry_run=dry_run, skip_checks=skip_checks)
    owner, primary_domain = split_owner_of_address(domains[0], owner)
    domains = (primary_domain, *domains[1:])
    if settings["name"]:
        owner, settings["name"] = split_owner(settings["name"], owner)
    client = session.client if owner else session.token_client
    if client.is_admin and owner == "":
        raise InvalidInput("--owner is empty", "Give a value, or omit the option.")
    body = {**NEW_CERTIFICATE_DEFAULTS, **encode_names(domains), **encode_settings(settings)}
    if body["domain"].startswith(_SPIFFE_SCHEME) and not body.get("name"):
        body["name"] = re.sub(r"/|\.{2,}", "-", body["domain"].removeprefix(_SPIFFE_SCHEME))  # as the web UI does
        print_note(f"A certificate for a SPIFFE ID needs a name: using --name {body['name']}.")
    warn_about_zero_renewal_days(body)
    prepared = prepare_request(client, owner, body)
    body |= {field: prepared[field] for field in ("issuer", "dns_challenge") if prepared.get(field)}
    print_notes_and_warnings(prepared)
    # The server has made no choice.
    if "issuer" not in body:
        body["issuer"] = choose_issuer(client, owner, "--issuer")
    has_wildcard = any("*" in domain for domain in domains)
    if has_wildcard and not body.keys() & {"dns_challenge", "http_challenge"}:
        body["dns_challenge"] = choose_dns_challenge(client, body["issuer"])
        if body["dns_challenge"]:
            print_note(f"A wildcard needs DNS-01: using --dns-challenge {body['dns_challenge']}.")
    if prepared.get("lifetime"):
        may_ask = can_prompt() and not (dry_run or skip_checks or "days" in body)
        body |= _offer_longest_lifetime(client, prepared["lifetime"], may_ask=may_ask)
    if dry_run:
        return check_request(session, client, owner, body)
    warn_about_risks(prepared)
    report_blockers(prepared.get("blockers", []), stop=can_prompt() and not skip_checks)
    if prepared.get("warnings") and can_prompt():
        confirm("Order another certificate?", yes=skip_checks)
    query = {"owner": owner, "queue": True, "purpose": purpose}
    reference = CertificateRef.from_json({**body, "owner": owner or ""})
    with follow_order(session, client, reference):
        response = client.request("POST", "/certificate", query=query, body=body, timeout_seconds=ORDER_TIMEOUT_SECONDS)
    return print_order_result(session, response, "Issued")


def _offer_longest_lifetime(client: ApiClient, offer: JsonObject, *, may_ask: bool) -> JsonObject:
    """Say how long the certificate will last. Return the request field for a longer lifetime that the user accepts."""
    print_note(offer["message"])
    if offer["settings_page"]:
        print_note(f"The issuer's lifetime settings: {client.context.urls[0]}/ui/{offer['settings_page']}")
    days = offer["longer_days"]
    if not days:
        return {}
    if not may_ask:
        print_note(f"For the issuer's maximum, use --days {days} with 'certificate request' or 'certificate update'.")
        return {}
    return {"days": days} if ask_yes_or_no(f"Use the issuer's maximum of {days} days?", default=False) else {}
