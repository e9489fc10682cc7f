"""`acme-manager certificate download`: PEM and PKCS#12 files."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from acme_manager.admin_cli.api.client import ApiClient, JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.key_files import (
    KeyMatch,
    build_download_rule,
    get_kind_rule,
    match_key_file,
)
from acme_manager.admin_cli.commands.certificates.lookup import (
    CertificateRef,
    certificate_argument,
    find_certificate,
    format_certificate_command,
)
from acme_manager.admin_cli.local_io.files import STANDARD_STREAM, write_file
from acme_manager.admin_cli.local_io.output import (
    can_prompt,
    is_terminal,
    print_json,
    print_note,
    print_or_save,
    read_secret,
)
from acme_manager.admin_cli.local_io.overwriting import check_overwrite
from acme_manager.admin_cli.messages.errors import ApiError, CliError, InvalidInput, NoAccess
from acme_manager.admin_cli.messages.text import format_command
from acme_manager.admin_cli.parsing.command import command
from acme_manager.admin_cli.prompts.address_confirmation import (
    confirm_address_option,
    send_with_address_confirmation,
)
from acme_manager.admin_cli.prompts.confirmation import (
    confirm_action,
    confirmation_options,
    end_if_dry_run,
)

_SECRET_PARTS = frozenset({"key", "combined", "pkcs12"})
_PKCS12_SUFFIXES = (".pfx", ".p12")
_FILE_SUFFIXES = (".cer", ".cert", ".crt", ".der", ".jks", ".json", ".key", ".p7b", ".pem", ".txt", ".zip")


@command(
    "download",
    examples="""
    # Writes www.example.com.crt and www.example.com.key
    acme-manager certificate download www.example.com
    # A .pfx file for Windows, IIS or Java; asks for a password
    acme-manager certificate download www.example.com -o www.pfx --place "IIS on web-1"
    acme-manager certificate download www.example.com --part leaf | openssl x509 -noout -text
    """,
)
@certificate_argument
@click.option(
    "--part",
    type=click.Choice(["leaf", "chain", "fullchain", "key", "combined", "pkcs12"]),
    help="Get only this file. combined (PEM, for HAProxy) and pkcs12 (.pfx, .p12) have the key and the full chain.",
)
@click.option(
    "-o",
    "--output",
    type=click.Path(readable=False),
    metavar="PATH",
    help="The folder for both files, or with --part, the file. The default is this folder, or standard output.",
)
@click.option("--password-file", type=click.Path(readable=False), metavar="FILE", help="The password for pkcs12.")
@click.option("--legacy", is_flag=True, help="Encrypt pkcs12 for Windows Server 2016 and older, and for old devices.")
@click.option(
    "--place", metavar="TEXT", help="Where you install the file. After each renewal, an alert names the location."
)
@click.option("--monitor", metavar="HOST:PORT", help="Check every hour that this address serves the current version.")
@confirm_address_option
@confirmation_options
@click.pass_obj
def download_certificate(
    session: Session, /, part: str | None, output: str | None, password_file: str | None, legacy: bool, **options: Any
) -> None:
    """Download a certificate and its private key, as PEM files or as PKCS#12 (PFX).

    Without --part, the command writes NAME.crt with the full chain, and NAME.key, which only you can read. An
    administrator gets the key only if the server has the setting common.admin_key_downloads. Renewals don't update
    downloaded files: to keep a host up to date, use 'acme-manager host add'.
    """
    part = part or _infer_part(Path(output or ""))
    if part != "pkcs12" and (password_file or legacy):
        raise InvalidInput("--password-file and --legacy need --part pkcs12")
    use = _build_copy_use(part, options["place"], options["monitor"], options["confirmed_addresses"])
    to_standard_output = output == STANDARD_STREAM or (output is None and part is not None)
    if to_standard_output and part is None:
        raise InvalidInput("two files can't be written to standard output", "Add --part to select one file.")
    if to_standard_output and part == "pkcs12" and (session.json or is_terminal(sys.stdout)):
        raise InvalidInput("a PKCS#12 file is binary", "Add --output FILE, such as --output certificate.pfx.")
    reference = find_certificate(session.client, options["certificate"], options["owner"], options["issuer"])
    if part is None:
        _save_pem_files(session, reference, Path(output or ""), use, yes=options["yes"])
        return
    if to_standard_output:
        end_if_dry_run(session, f"Print the part '{part}' of {reference.label}")
    else:
        _require_writable(Path(output or ""))
        _confirm_overwrite(session, {Path(output or ""): part}, yes=options["yes"])
    password = ""
    fullchain = b""
    if part == "pkcs12":
        client = _choose_client_for_key(session, reference, use)
        password = read_secret("Password for the PKCS#12 file", password_file, "--password-file", repeat=True)
        content = _fetch_pkcs12(client, reference, password, use, legacy=legacy)
    elif part in _SECRET_PARTS:
        key, fullchain = _fetch_key_and_chain(session, reference, use)
        content = key if part == "key" else key.rstrip() + b"\n" + fullchain
    else:
        content = _fetch_public_part(session.client, reference, part, use)
    if not to_standard_output:
        path = Path(output or "")
        rule = build_download_rule(
            part, path, lambda: fullchain or _fetch_for_comparison(session.client, reference), password
        )
        write_file(path, content, private=part in _SECRET_PARTS, rule=rule)
        session.print_result({"id": reference.id, "files": [output]}, f"Wrote {output}.")
        _print_renewal_reminder(session, reference)
    elif session.json:
        print_json({"id": reference.id, part: content.decode()})
    else:
        print_or_save([content], STANDARD_STREAM)


@command("forget-copy", examples='acme-manager certificate forget-copy www.example.com --place "IIS on web-1"')
@certificate_argument
@click.option("--place", required=True, metavar="TEXT", help="The location, as 'certificate show' lists it.")
@click.pass_obj
def forget_copy(session: Session, /, place: str, **selection: Any) -> None:
    """Mark a downloaded file as no longer used.

    The file gets no more reminders, until the next download for its location.
    """
    reference = find_certificate(session.client, **selection)
    body = {**reference.body, "place": place}
    session.client.request("POST", "/certificate/forget-copy", query={"owner": reference.owner}, body=body)
    message = f"The download '{place}' of {reference.label} gets no more reminders."
    session.print_result({"id": reference.id, "place": place}, message)


def _build_copy_use(
    part: str | None, place: str | None, address: str | None, confirmed_addresses: list[str]
) -> JsonObject:
    """Return the request's fields that say where the copy goes."""
    if confirmed_addresses and not address:
        raise InvalidInput("--confirm-address needs --monitor")
    fields = {"place": place, "address": address, "confirmed_addresses": confirmed_addresses}
    use = {name: value for name, value in fields.items() if value}
    if use and part == "chain":
        raise InvalidInput("--place and --monitor need the certificate or its private key", "Remove --part.")
    return use


def _require_writable(path: Path) -> None:
    """Raise InvalidInput before the download, because a download ends the reminder for its location."""
    if not path.exists() and not os.access(path.parent, os.W_OK):
        raise InvalidInput(f"can't write {path}: the folder does not exist, or you may not write to the folder")


def _infer_part(output: Path) -> str | None:
    return "pkcs12" if output.suffix.lower() in _PKCS12_SUFFIXES and not output.is_dir() else None


def _save_pem_files(session: Session, reference: CertificateRef, folder: Path, use: JsonObject, *, yes: bool) -> None:
    if not folder.is_dir() and (folder.exists() or folder.suffix.lower() in _FILE_SUFFIXES):
        raise InvalidInput(
            f"{folder} is not a folder",
            "Give a folder for both files. For a single file, add --part with fullchain, key, combined or pkcs12.",
        )
    stem = re.sub(r"^[.-]|[^A-Za-z0-9._-]", "_", reference.name or reference.domain)
    certificate_path = folder / f"{stem}.crt"
    key_path = folder / f"{stem}.key"
    part_by_path = {certificate_path: "fullchain", key_path: "key"}
    includes_key = _is_key_on_server(session.client, reference) if use else _check_key_availability(session, reference)
    if includes_key:
        _confirm_overwrite(session, part_by_path, yes=yes)  # a dry run or a declined question is no download
        key, fullchain = _fetch_key_and_chain(session, reference, use)
    else:
        if os.path.lexists(key_path):
            _reject_foreign_key_file(key_path, _fetch_for_comparison(session.client, reference))
        del part_by_path[key_path]
        _confirm_overwrite(session, part_by_path, yes=yes)
        key = b""
        fullchain = _fetch_public_part(session.client, reference, "fullchain", use)
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise InvalidInput(f"can't create the folder {folder}: {error.strerror}") from None
    for path, part in reversed(part_by_path.items()):  # the key first, while the old certificate identifies the old key
        rule = build_download_rule(part, path, lambda: fullchain)
        write_file(path, key if path == key_path else fullchain, private=path == key_path, rule=rule)
    names = list(map(str, part_by_path))
    session.print_result({"id": reference.id, "files": names}, f"Wrote {' and '.join(names)}.")
    _print_renewal_reminder(session, reference)


def _is_key_on_server(client: ApiClient, reference: CertificateRef) -> bool:
    return bool(client.get("/certificates/details", reference.query)["key_source"] == "server")


def _check_key_availability(session: Session, reference: CertificateRef) -> bool:
    """Return True if the private key can be downloaded. Otherwise print why not."""
    if _has_token_of_owner(session, reference) and _is_key_on_server(session.client, reference):
        return True
    refusal = _explain_unavailable_key(session.client, reference)
    if refusal:
        print_note(f"The private key is not included: {refusal}.")
    return not refusal


def _print_renewal_reminder(session: Session, reference: CertificateRef) -> None:
    if can_prompt() and not session.json:  # a scheduled script needs no reminder
        print_note(
            "Download new files after each renewal. To see the copies for which an alert reminds you, run: "
            + format_certificate_command("show", reference.id)
        )


def _reject_foreign_key_file(key_path: Path, fullchain: bytes) -> None:
    if match_key_file(key_path, fullchain) is KeyMatch.OTHER_KEY:
        raise CliError(
            f"nothing was written, because the key in {key_path} does not belong to the current certificate",
            "Download the key too. If the key is kept elsewhere, remove that file, or add --part fullchain --output "
            "FILE.",
        )


def _confirm_overwrite(session: Session, part_by_path: Mapping[Path, str], *, yes: bool) -> None:
    for path, part in part_by_path.items():
        check_overwrite(path, get_kind_rule(part))
    existing = [str(path) for path in part_by_path if path.is_file()]
    if existing:
        confirm_action(session, f"Overwrite {' and '.join(existing)}", yes=yes)
    end_if_dry_run(session, f"Write {' and '.join(map(str, part_by_path))}")


def _has_token_of_owner(session: Session, reference: CertificateRef) -> bool:
    if not session.client.is_admin:
        return True  # the server refuses the request if the token belongs to another owner
    return bool(session.context.token) and session.token_client.get("/whoami")["owner"] == reference.owner


def _explain_unavailable_key(client: ApiClient, reference: CertificateRef) -> str:
    """Return why the client's credential can't download the private key, or an empty string if it can."""
    try:
        return str(client.get("/certificates/key-access", reference.query)["reason"])
    except ApiError as error:
        if error.problem_type != "no-such-page":
            raise
    create = format_command("token", "create", "--owner", reference.owner, "--scope", "read", "--duration", "1h")
    return f"this server's release gives private keys only to API tokens. Log in with the token from `{create}`"


def _choose_client_for_key(session: Session, reference: CertificateRef, use: JsonObject) -> ApiClient:
    if "address" in use and session.client.is_admin and not _explain_unavailable_key(session.client, reference):
        return session.client  # a token can't confirm a LAN address
    if _has_token_of_owner(session, reference):
        return session.token_client
    refusal = _explain_unavailable_key(session.client, reference)
    if refusal:
        raise NoAccess(refusal)
    return session.client


def _fetch_pair_with_token(client: ApiClient, reference: CertificateRef) -> tuple[bytes, bytes]:
    """Return the key, if any, and the full chain. One response has both, so a renewal can't come between them."""
    record = client.get(reference.path, reference.query)
    chain = "" if record["ca_issuer"].strip() in record["cert"] else record["ca_issuer"]
    return record.get("private_key", "").encode(), f"{record['cert'].rstrip()}\n{chain}".encode()


def _fetch_combined_file(client: ApiClient, reference: CertificateRef, use: JsonObject) -> tuple[bytes, bytes]:
    """Return the key and the full chain, from one response."""
    body = {**reference.body, **use, "combined": True}
    content = _post_download(client, "/certificates/key", reference, body)
    key, first_line, rest = content.partition(b"-----BEGIN CERTIFICATE-----")
    return key, first_line + rest


def _post_download(client: ApiClient, path: str, reference: CertificateRef, body: JsonObject) -> bytes:
    def download(fields: JsonObject) -> bytes:
        return client.request("POST", path, query={"owner": reference.owner}, body=fields).content

    return send_with_address_confirmation(download, body)


def _fetch_public_part(client: ApiClient, reference: CertificateRef, part: str, use: JsonObject) -> bytes:
    if use:
        return _post_download(client, "/certificates/download", reference, {**reference.body, **use, "part": part})
    return client.request("GET", "/certificates/download", query={**reference.query, "part": part}).content


def _fetch_for_comparison(client: ApiClient, reference: CertificateRef) -> bytes:
    """Return the certificate with a request that the server does not count as the download of a copy."""
    if _is_key_on_server(client, reference):
        return _fetch_public_part(client, reference, "leaf", {})
    return str(client.get(reference.path, reference.query)["cert"]).encode()


def _fetch_key_and_chain(session: Session, reference: CertificateRef, use: JsonObject) -> tuple[bytes, bytes]:
    client = _choose_client_for_key(session, reference, use)
    if client.is_admin or use:
        return _fetch_combined_file(client, reference, use)
    key, fullchain = _fetch_pair_with_token(client, reference)
    if not key:
        raise CliError(_explain_unavailable_key(client, reference) or f"the server sent no key for {reference.label}")
    return key, fullchain


def _fetch_pkcs12(
    client: ApiClient, reference: CertificateRef, password: str, use: JsonObject, *, legacy: bool
) -> bytes:
    body = {**reference.body, **use, "password": password, "legacy": legacy}
    return _post_download(client, "/certificates/pkcs12", reference, body)
