"""Finds the changes to a certificate that a restored server has lost, and the commands that repeat those changes.

The installed version is the best record of the time since the backup. A plain renewal would order the names of the
backup from the issuer of the backup. This module has no side effects.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from datetime import datetime

from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.domain.certificates.certificate import IMPORTED_ISSUER, Certificate, StoredCertificate
from acme_manager.domain.certificates.custody import KeyHolder
from acme_manager.domain.certificates.keys import encryption_to_key_type, parse_leaf_certificate
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.hosts.report_phrases import OLDER_VERSION_ERROR
from acme_manager.domain.text.name_lists import format_truncated_name_list

_PROBLEM = f"{OLDER_VERSION_ERROR} of the certificate, for example after a restore, so this host keeps its version"
_IMPORT_ADVICE = (
    "import this host's certificate files with `acme-manager certificate import FILE`. Include the key file only if "
    "the server had the key"
)


def _list_wanted_names(stored: StoredCertificate) -> set[str]:
    """Return the names of the server's version, and the names that the server has left out and still wants."""
    return set(map(str, (*parse_leaf_certificate(stored.cert).names, *stored.certificate.missing_identifiers)))


def find_lost_names(stored: StoredCertificate, installed_pem: str) -> tuple[str, ...]:
    """Return the names of the installed version that the server's certificate no longer has."""
    server_names = _list_wanted_names(stored)
    installed_names = map(str, parse_leaf_certificate(installed_pem).names)
    return tuple(name for name in installed_names if not is_name_covered(server_names, name))


def describe_version_without_names(
    stored: StoredCertificate,
    installed_pem: str,
    entry: CertificateStateEntry,
    names: Sequence[str],
    hold_until: datetime,
    *,
    has_site: bool,
) -> str:
    """Return the problem that a newer version lacks needed names, and how to get the names back or to give them up."""
    alternative = "remove them from their sites" if has_site else "run: systemctl reload acme-manager-client"
    return (
        f"the server's new version lacks {format_truncated_name_list(names)}, for example after a restore, so this "
        f"host keeps its version until {hold_until:%Y-%m-%d}. {_format_advice(stored, installed_pem, entry)}. To give "
        f"up the names instead, {alternative}"
    )


def find_lost_issuer_move(server_certificate: Certificate, entry: CertificateStateEntry | None) -> str:
    """Return the issuer that the certificate was moved to after the server's version; empty if none is known."""
    if entry is None:
        return ""
    # An edit of the issuer ends an earlier move.
    is_issuer_edited = entry.issuer != server_certificate.issuer
    unmoved_issuer = entry.issuer if is_issuer_edited else server_certificate.next_issuer
    return "" if entry.next_issuer == unmoved_issuer else entry.next_issuer


def describe_older_server_version(
    stored: StoredCertificate, installed_pem: str, entry: CertificateStateEntry | None
) -> str:
    """Return the problem that the server's version is older than the installed version, and how to fix the problem."""
    return f"{_PROBLEM}. {_format_advice(stored, installed_pem, entry)}"


def _format_advice(stored: StoredCertificate, installed_pem: str, entry: CertificateStateEntry | None) -> str:
    certificate = stored.certificate
    next_issuer = entry.next_issuer if entry else ""
    if next_issuer == IMPORTED_ISSUER and (certificate.imported or certificate.next_issuer != next_issuer):
        return f"To fix this, {_IMPORT_ADVICE}"
    if certificate.imported:  # the import comes first, because `automate` orders the names that the server has
        options = ["--new-issuer", next_issuer or "ISSUER", "--allow-in-use"]
        automate = _format_command("certificate", "automate", certificate.key, *options)
        return f"To fix this, {_IMPORT_ADVICE}. If the server renewed the certificate, then run {automate}"
    commands = []
    options = _list_update_options(stored, installed_pem, entry)
    if options:
        commands.append(_format_command("certificate", "update", certificate.key, *options))
    moved_to = find_lost_issuer_move(certificate, entry)
    if moved_to:
        selection = ["--serial", certificate.serial]
        if options:  # the update changes the serial number
            selection = ["--owner", certificate.owner, "--name", certificate.name or certificate.domain]
        commands.append(_format_command("operation", "move", *selection, "--new-issuer", moved_to, "--allow-in-use"))
    if commands:
        return f"Don't renew: the server has lost an edit. To fix this, run {' and then '.join(commands)}"
    return f"To fix this, run {_format_command('certificate', 'renew', certificate.key)}"


def _list_update_options(
    stored: StoredCertificate, installed_pem: str, entry: CertificateStateEntry | None
) -> list[str]:
    """Return the options of `certificate update` that bring back the installed version's names, key type and issuer."""
    installed_leaf = parse_leaf_certificate(installed_pem)
    server_leaf = parse_leaf_certificate(stored.cert)
    installed_names = {*map(str, installed_leaf.names), *(entry.missing_names if entry else ())}
    server_names = _list_wanted_names(stored)
    options = []
    if entry and entry.domain != stored.certificate.domain:
        for name in (entry.domain, *sorted(installed_names - {entry.domain})):
            options += ["--domain", name]
    else:
        for name in sorted(installed_names - server_names):
            options += ["--add-domain", name]
        for name in sorted(server_names - installed_names):
            options += ["--remove-domain", name]
    has_other_key_type = installed_leaf.encryption != server_leaf.encryption
    has_supplied_csr = stored.certificate.key_holder is KeyHolder.HOST  # for a host key, the server asks the agent
    if has_supplied_csr and (options or has_other_key_type):  # the CSR determines the names and the key
        options += ["--csr", "LATEST_CSR_FILE"]
    elif has_other_key_type:
        options += ["--key-type", encryption_to_key_type(installed_leaf.encryption)]
    if entry and entry.issuer != stored.certificate.issuer:
        options += ["--new-issuer", entry.issuer]
    # The restored server takes this host for a user of the older version's names, key and CA.
    if server_names - installed_names or "--csr" in options or "--new-issuer" in options:
        options.append("--allow-in-use")
    return options


def _format_command(*words: str) -> str:
    return f"`acme-manager {shlex.join(words)}`"
