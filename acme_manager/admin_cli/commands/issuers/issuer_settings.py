"""`acme-manager issuer create`, `update`, `set-default`, `inherit`, `test` and `delete`."""

from __future__ import annotations

import shlex
import textwrap
import zlib
from typing import Any

import click

from acme_manager.admin_cli.api.client import JsonObject, build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.issuers.stored_settings import (
    SettingsCollection,
    force_option,
    no_test_option,
    print_test_result,
)
from acme_manager.admin_cli.declarative.model import ISSUER
from acme_manager.admin_cli.local_io.files import read_pem_blocks
from acme_manager.admin_cli.local_io.output import read_secret
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.admin_cli.messages.text import format_count
from acme_manager.admin_cli.parsing.command import command
from acme_manager.admin_cli.parsing.options import (
    Limit,
    combine_options,
    list_option,
    normalize_new_key_type,
    omit_unset,
)
from acme_manager.admin_cli.prompts.confirmation import (
    confirm_action,
    confirm_update,
    confirmation_options,
    describe_changes,
    request_impacts,
)
from acme_manager.common.portable.existing_root import CRL_REMINDER, EXISTING_ROOT_INSTRUCTIONS, Instruction

_ISSUERS = SettingsCollection("issuer", "issuer", ("issuers",), "issuers")
_SETTING_FIELDS = [field.key for field in ISSUER.fields if field.key not in {"name", "default"}]
_CLEARED_SETTINGS: dict[str, JsonObject] = {
    "ca-bundle": {"ca_bundle": ""},
    "challenge": {"dns_challenge": "", "http_challenge": ""},
    "default-key-type": {"default_key_type": ""},
    "default-profile": {"default_profile": ""},
    "eab": {"kid": ""},
    "fallback": {"fallback": []},
    "max-days": {"max_days": 0},
}
_RENEWAL_FIELDS = ("ca_dir_url", "dns_challenge", "http_challenge", "default_profile", "default_days", "max_days")
_FILE = click.Path(readable=False)
_issuer_argument = click.argument("name", metavar="ISSUER")
_setting_options = combine_options(
    click.option("--ca", metavar="CA", help="A known CA, such as letsencrypt, or the URL of an ACME directory."),
    click.option("--contact", metavar="EMAIL", help="The address for the CA's notices."),
    click.option("--eab-kid", "kid", metavar="KEY_ID", help="The key ID for External Account Binding (EAB)."),
    click.option("--eab-hmac-file", type=_FILE, metavar="FILE", help="Read the EAB HMAC key from this file."),
    click.option("--ca-bundle", type=_FILE, metavar="FILE", help="The root certificate of the CA's HTTPS endpoint."),
    click.option("--dns-challenge", metavar="CREDENTIALS", help="Default to DNS-01 with these credentials, or auto."),
    click.option("--http-challenge", type=click.Choice(["builtin", "tls-alpn-01"]), help="Default to this challenge."),
    click.option("--description", metavar="TEXT", help="Shown to users who choose an issuer."),
    click.option("--restricted/--no-restricted", default=None, help="Require explicit permission to use the issuer."),
    click.option("--preferred-chain", metavar="ROOT", help="A root's common name, if the CA offers several chains."),
    click.option(
        "--default-profile",
        metavar="PROFILE",
        help="The CA's profile for certificates that choose none, such as tlsserver.",
    ),
    click.option(
        "--default-key-type",
        type=normalize_new_key_type,
        metavar="TYPE",
        help="The key type of new certificates that choose none, such as ec384.",
    ),
    click.option(
        "--default-days",
        type=click.IntRange(min=0),
        metavar="N",
        help="The default lifetime. 0: the maximum if set, or else the CA decides.",
    ),
    click.option("--max-days", type=Limit("max-days"), metavar="N", help="The maximum lifetime."),
    list_option("--fallback", metavar="ISSUER", help="Use these issuers while this CA fails."),
    no_test_option,
)


@command(
    "create",
    examples="""
    acme-manager issuer create letsencrypt --ca letsencrypt --contact you@example.com
    # Asks for the HMAC key
    acme-manager issuer create zerossl --ca zerossl --contact you@example.com --eab-kid "$KEY_ID"
    acme-manager issuer create internal --ca https://ca.example.com/acme/directory --ca-bundle root.pem
    acme-manager issuer create private-client --private-ca clients
    acme-manager issuer create private-client --private-ca clients --existing-root
    """,
)
@click.argument("name")
@click.option(
    "--private-ca", type=click.Choice(["servers", "clients", "workloads"]), help="Use the built-in CA for this purpose."
)
@click.option("--existing-root", is_flag=True, help="Use my existing root: print the steps, and change nothing.")
@click.option("--allow-in-use", is_flag=True, help="Add the issuer even if existing services would admit its clients.")
@_setting_options
@click.pass_obj
def create_issuer(
    session: Session,
    /,
    name: str,
    private_ca: str | None,
    *,
    existing_root: bool,
    allow_in_use: bool,
    no_test: bool,
    **options: Any,
) -> int:
    """Add an issuer, and test it. For administrators.

    The server registers an account, which accepts the CA's terms of service. By default, the issuer uses DNS-01 for
    names that have DNS credentials, and HTTP-01 for other names. An issuer of the private CA is restricted by default.
    If the test fails, the issuer stays saved, and the exit code is 1.

    The first issuer of the private CA generates a root. To keep a root that you have, start with --existing-root.
    """
    if existing_root:
        if not private_ca or no_test or any(value not in (None, (), []) for value in options.values()):
            raise InvalidInput(
                "--existing-root needs --private-ca, and saves no other settings",
                "Give only the name and --private-ca. Add other settings in the last of the printed steps.",
            )
        _print_existing_root_steps(session, name, private_ca)
        return 0
    if bool(private_ca) == bool(options["ca"]):
        raise InvalidInput("give either --ca or --private-ca", "For Let's Encrypt, add: --ca letsencrypt")
    _ISSUERS.require_unused_name(session, name)
    body: JsonObject = {"type": "vault-pki", "role": private_ca} if private_ca else {}
    body |= _read_settings(session, options)
    body |= _read_hmac_key(options)
    return _ISSUERS.save_and_test(session, name, body, no_test=no_test, allow_in_use=allow_in_use)


def _print_existing_root_steps(session: Session, name: str, purpose: str) -> None:
    create_command = shlex.join(["acme-manager", "issuer", "create", name, "--private-ca", purpose])
    steps = [*EXISTING_ROOT_INSTRUCTIONS, Instruction("4. Add the issuer, unless it exists already:", create_command)]
    paragraphs = ["Nothing was changed. To use your existing root, follow these steps."]
    for step in steps:
        paragraphs += [step.text, textwrap.indent(step.commands, "    ")]
    document = {"steps": [step._asdict() for step in steps], "note": CRL_REMINDER}
    session.print_result(document, "\n\n".join([*paragraphs, CRL_REMINDER]))


@command(
    "update",
    examples="""
    acme-manager issuer update public --ca letsencrypt
    acme-manager issuer update letsencrypt --fallback zerossl
    acme-manager issuer update letsencrypt --default-profile tlsserver
    """,
)
@_issuer_argument
@_setting_options
@click.option("--clear", multiple=True, type=click.Choice([*_CLEARED_SETTINGS]), help="Remove this setting.")
@confirmation_options
@click.pass_obj
def update_issuer(session: Session, /, name: str, clear: tuple[str, ...], no_test: bool, **options: Any) -> int:
    """Change an issuer, and test it. Settings that you omit stay as they are.

    With EAB, a change of --ca, --ca-bundle or --eab-kid needs the HMAC key again. If new EAB credentials fail the
    test, the previous settings stay. On a terminal, a change that puts renewals at risk needs confirmation.
    """
    current = _ISSUERS.fetch_editable(session, name)
    body = {field: current[field] for field in _SETTING_FIELDS if field in current}  # an older server has fewer
    for setting in clear:
        body |= _CLEARED_SETTINGS[setting]
    if options["dns_challenge"] or options["http_challenge"]:
        body |= _CLEARED_SETTINGS["challenge"]
    body |= _read_settings(session, options)
    new_secrets = ["a new HMAC key"] if options["kid"] or options["eab_hmac_file"] else []
    update = {field: body[field] for field in _RENEWAL_FIELDS if field in body}
    impacts = []
    if describe_changes(current, update):
        impacts = request_impacts(session, session.admin_client, "update", issuer_updates=[{"id": name, **update}])
    changes = [*describe_changes(_abbreviate_bundle(current), _abbreviate_bundle(body)), *new_secrets]
    confirm_update(session, f"Update the issuer '{name}'", yes=options["yes"], objects=changes, impacts=impacts)
    return _ISSUERS.save_and_test(session, name, body | _read_hmac_key(options), no_test=no_test)


def _abbreviate_bundle(settings: JsonObject) -> JsonObject:
    """Return settings with a short description in place of the CA bundle's PEM text."""
    bundle = settings["ca_bundle"]
    if not bundle:
        return settings
    certificates = format_count(bundle.count("BEGIN CERTIFICATE"), "certificate")
    checksum = zlib.crc32("".join(bundle.split()).encode())
    return {**settings, "ca_bundle": f"{certificates} (checksum {checksum:08x})"}


def _read_settings(session: Session, options: dict[str, Any]) -> JsonObject:
    settings = {field: value for field, value in omit_unset(options).items() if field in _SETTING_FIELDS}
    if options["ca"] is not None:
        settings["ca_dir_url"] = _resolve_directory_url(session, options["ca"])
    if options["ca_bundle"] is not None:
        settings["ca_bundle"] = "\n".join(read_pem_blocks(options["ca_bundle"], "CERTIFICATE"))
    return settings


def _resolve_directory_url(session: Session, ca: str) -> str:
    if "://" in ca:
        return ca
    urls: dict[str, str] = {known["name"]: known["ca_dir_url"] for known in session.admin_client.get("/known-cas")}
    if ca not in urls:
        raise InvalidInput(f"'{ca}' is not a known CA", f"Give --ca a directory URL, or one of: {', '.join(urls)}.")
    return urls[ca]


def _read_hmac_key(options: dict[str, Any]) -> JsonObject:
    if not options["kid"] and options["eab_hmac_file"] is None:
        return {}
    return {"hmac": read_secret("EAB HMAC key", options["eab_hmac_file"], "--eab-hmac-file")}


@command("set-default", examples="acme-manager issuer set-default letsencrypt")
@_issuer_argument
@click.option("--unset", is_flag=True, help="Stop using the issuer as the default.")
@click.pass_obj
def set_default_issuer(session: Session, name: str, unset: bool) -> None:
    """Use an issuer for new requests that name no issuer. Existing certificates keep their issuer."""
    session.admin_client.request("DELETE" if unset else "PUT", build_path("issuers", name, "default"))
    state = "not" if unset else "now"
    session.print_result({"name": name, "default": not unset}, f"'{name}' is {state} the default issuer.")


@command("inherit", examples="acme-manager issuer inherit private-client")
@_issuer_argument
@confirmation_options
@click.pass_obj
def inherit_grants(session: Session, name: str, yes: bool) -> None:
    """Give an issuer the grants and approvals of earlier issuers with the same name."""
    client = session.admin_client
    grants = client.get(build_path("issuers", name)).get("warning") or "There are no such grants."
    confirm_action(session, f"Give '{name}' the grants of earlier issuers with this name", yes=yes, objects=[grants])
    client.post(build_path("issuers", name, "inherit"))
    session.print_result({"name": name, "inherits": True}, f"'{name}' has inherited the grants.")


@command("test", examples="acme-manager issuer test letsencrypt")
@_issuer_argument
@click.pass_obj
def check_issuer(session: Session, name: str) -> int:
    """Test the connection to a CA and the account, without ordering a certificate."""
    return print_test_result(session, _ISSUERS.test(session, name))


@command("delete", examples="acme-manager issuer delete staging")
@_issuer_argument
@force_option
@confirmation_options
@click.pass_obj
def delete_issuer(session: Session, name: str, force: bool, yes: bool) -> None:
    """Delete an issuer. Its certificates stay valid, but are no longer renewed."""
    _ISSUERS.delete(session, name, force=force, yes=yes)


COMMANDS = (create_issuer, update_issuer, set_default_issuer, inherit_grants, check_issuer, delete_issuer)
