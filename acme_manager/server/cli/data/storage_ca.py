"""`storage ca-request` and `storage ca-import`: the exchange of files with an offline root CA."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from cryptography.hazmat.primitives.hashes import SHA256
from prometheus_client import CollectorRegistry

from acme_manager.common.cli.output_file import CSR, parse_output_path, require_replaceable_output
from acme_manager.common.cli.prompts import (
    choose_message_stream,
    parse_yes_or_no,
    prompt_until_valid,
)
from acme_manager.common.cli.server_user import (
    open_seekable_as_invoker,
    resolve_output_path,
    use_invoker_privileges,
)
from acme_manager.common.config.model import VAULT_PKI, Config
from acme_manager.common.errors import (
    Conflict,
    InvalidRequest,
)
from acme_manager.common.portable.existing_root import CRL_REMINDER
from acme_manager.common.portable.pki_blocks import MAX_FILE_BYTES, PkiObjectKind
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage.vault import open_vault
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.files import open_for_atomic_replace
from acme_manager.common.util.pki_files import PkiFile, to_pem
from acme_manager.domain.private_ca.offline_root import format_serials
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.cli.data.storage_flags import CaImportFlags, DryRunFlags
from acme_manager.server.cli.dry_run import describe_file_write
from acme_manager.server.services.audit.outbox import (
    AuditedCommand,
    audit_command,
)
from acme_manager.server.services.features.private_ca.offline_changes import (
    RootRotation,
    create_intermediate_csr,
    import_from_offline_root,
    preview_root_rotation,
)
from acme_manager.server.services.features.private_ca.publication import read_engine_cas
from acme_manager.server.storage_upgrade.commands import require_converted_storage


async def write_intermediate_csr(config: Config, flags: DryRunFlags, target: str) -> None:
    """Write the CSR for the private CA's intermediate, to be signed by an external root CA."""
    file = resolve_output_path(parse_output_path(target), "intermediate.csr")
    require_replaceable_output(file, CSR)
    if flags.dry_run:
        print("Would store a key for the next intermediate CA, unless a key from an earlier request is pending")
        print(describe_file_write(file))
        return
    async with _open_storage_for_ca_command(config, "ca-request", file) as storage:
        csr = await create_intermediate_csr(storage, config.vault.certificate_prefix)
    with open_for_atomic_replace(file, use_invoker_privileges) as output:
        output.write(csr.encode())
    print(
        f"{file} written. Sign this CSR with your root CA as a CA certificate (keyUsage: keyCertSign, cRLSign). Put "
        "the result, the root certificate and the root's CRL in one PEM file, and run: "
        "acme-manager-server storage ca-import FILE",
        file=choose_message_stream(file),
    )


async def import_signed_file(config: Config, flags: CaImportFlags, source: str) -> None:
    """Import the intermediate certificate or CRL that an external root CA has signed."""
    confirmed_serials = flags.parse_confirmed_serials()
    file = Path(source)
    with open_seekable_as_invoker(file) as signed_file:
        contents = PkiFile(signed_file.read(MAX_FILE_BYTES + 1), name=str(file))
    pem = to_pem([*contents.certificates, *contents.crls])
    if contents.problems or not pem:
        raise InvalidRequest(f"{file} {contents.explain_missing(PkiObjectKind.CERTIFICATE)}")
    if contents.private_keys:
        _print_warnings([f"{file} contains a private key, which is never imported: delete the file from this server"])
    prefix = config.vault.certificate_prefix
    preview_warnings: Sequence[str] = ()
    async with open_vault(config.vault, CollectorRegistry()) as storage:
        await require_converted_storage(storage, prefix)
        engine_cas = await read_engine_cas(storage.get_pki_engine(path) for path in _list_external_engines(config))
        import_file = partial(
            import_from_offline_root,
            prefix=prefix,
            signed=pem,
            engine_cas=engine_cas,
            confirmed_serials=confirmed_serials,
        )
        rotation = await preview_root_rotation(storage, prefix, pem)
        if rotation or flags.dry_run:
            preview_warnings = await import_file(storage, now=SystemClock().now(), dry_run=True)
    _print_warnings(preview_warnings)
    if rotation:
        _print_rotation(rotation)
    if flags.dry_run:
        _print_planned_import(contents)
        return
    if rotation and not flags.yes and sys.stdin.isatty():
        _confirm_rotation()
    detail = f"dropped revocations: {format_serials(confirmed_serials)}" if confirmed_serials else ""
    async with _open_storage_for_ca_command(config, "ca-import", file, detail) as storage:
        warnings = await import_file(storage, now=SystemClock().now())
    _print_warnings([warning for warning in warnings if warning not in preview_warnings])
    print(f"{file} was imported. The server loads the file within a minute.")
    if contents.certificates:
        print(
            "A trial certificate was verified against the root. The new intermediate CA takes over within a week, or "
            "immediately if there is no other valid intermediate CA."
        )
    if rotation and not rotation.certificate_ids:
        fingerprint = rotation.current_root.fingerprint(SHA256()).hex()
        print(
            "Until then, new certificates chain to the earlier root, which no managed certificate uses. If nothing "
            "else needs that root, switch at once: wait until 'acme-manager issuer list-roots ISSUER' lists both "
            f"roots, and run:\n  acme-manager issuer retire-root ISSUER {fingerprint}"
        )
    print(CRL_REMINDER)


def _list_external_engines(config: Config) -> list[str]:
    """Return the paths of the issuers' PKI engines in an external Vault. Only config.yml can define such issuers."""
    if config.embedded is not None:
        return []
    return sorted({issuer.engine for issuer in config.issuers.values() if issuer.type == VAULT_PKI})


def _print_warnings(warnings: Sequence[str]) -> None:
    for warning in warnings:
        print(f"Warning: {warning}", file=sys.stderr)


def _print_rotation(rotation: RootRotation) -> None:
    print(
        "The built-in CA exists already, so this import is a root rotation for all of its issuers.\n"
        f"  Current root: {rotation.current_root.subject.rfc4514_string()}\n"
        f"  New root:     {rotation.new_root.subject.rfc4514_string()}\n"
        "Agents install the new root at their next run. Services that use these trust files then also accept the "
        "valid certificates that the new root has issued elsewhere. Add the new root to other trust stores now.\n"
        "Certificates stay valid until you retire the current root. Within a week, renewals start to use the new root."
    )
    print(f"Affected certificates: {len(rotation.certificate_ids)}")
    for certificate_id in rotation.certificate_ids:
        print(f"  {certificate_id}")


def _confirm_rotation() -> None:
    """Ask whether to rotate the root. Raises Conflict unless the answer is yes."""
    if not prompt_until_valid("--yes", "Rotate the root? (yes or no)", parse_yes_or_no, "no"):
        raise Conflict("nothing was imported, because the root rotation was declined")


def _print_planned_import(contents: PkiFile) -> None:
    for certificate in contents.certificates:
        print(f"Would import the certificate {certificate.subject.rfc4514_string()}")
    for crl in contents.crls:
        print(f"Would import the CRL of {crl.issuer.rfc4514_string()}, in place of any earlier CRL of that root")


@asynccontextmanager
async def _open_storage_for_ca_command(
    config: Config, action: str, file: Path, detail: str = ""
) -> AsyncIterator[Storage]:
    """Open storage for a private CA command, and record the command in the audit log."""
    command = AuditedCommand(f"storage {action}", "storage.ca", Ref(kind=ObjectKind.FILE, name=str(file)), detail)
    async with open_vault(config.vault, CollectorRegistry()) as storage:
        await require_converted_storage(storage, config.vault.certificate_prefix)
        async with audit_command(config.vault, command):
            yield storage
