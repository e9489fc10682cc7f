"""Passes the issuers and DNS credentials of an interactive `init` to the server.

Storage may not exist before the server's first start. So `init` leaves the entries in a file, which the leader moves
into storage. Only storage that has never had an entry accepts the file, so no copy of the file can undo a later change.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path

import attrs
import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.errors import Conflict
from acme_manager.common.installation.files import ServerInstallationPaths
from acme_manager.common.util.files import describe_error_without_errno
from acme_manager.common.util.service_manager import is_in_container
from acme_manager.domain.audit.changes import describe_save
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.issuer_settings.record import IssuerSettingsRecord
from acme_manager.server.services.issuer_settings.store import IssuerSettingsStore
from acme_manager.server.services.issuer_settings.validation import IssuerSettingsValidator

_log = structlog.get_logger(__name__)


def locate_initial_entries(places: ServerInstallationPaths) -> Path:
    """Return the path of the file, in a directory from which the server can delete the file.

    Containers share their configuration volume, and any of them may become the first leader.
    """
    directory = places.config_dir if is_in_container() else places.state_dir
    return directory / "initial-issuers.json"


def write_initial_entries(path: Path, entries: IssuerSettingsRecord) -> None:
    """Create the file for the user who may write to its directory. Never follows a link. Raises OSError."""
    path.parent.mkdir(mode=0o700, exist_ok=True)  # systemd gives a new state directory to the service, with its files
    directory = path.parent.stat()
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        if os.geteuid() == 0:
            os.fchown(file.fileno(), directory.st_uid, directory.st_gid)
            if directory.st_mode & stat.S_IWGRP:
                os.fchmod(file.fileno(), 0o640)
        file.write(msgspec.json.encode(entries))
        file.flush()
        os.fsync(file.fileno())


@attrs.frozen(kw_only=True, eq=False, repr=False)
class InitialEntriesImporter:
    """Moves the entries from the file into storage, on the leader."""

    path: Path
    store: IssuerSettingsStore
    validator: IssuerSettingsValidator
    audit: AuditLog

    async def import_entries(self) -> None:
        """Store all entries in one write, and then delete the file. Raises the errors of the store's `update`."""
        file = trio.Path(self.path)
        try:
            if await trio.to_thread.run_sync(os.path.lexists, self.path):  # also false in an unreadable folder
                await self._store(msgspec.json.decode(await file.read_bytes(), type=IssuerSettingsRecord))
                await file.unlink(missing_ok=True)
        except (OSError, msgspec.DecodeError) as error:
            raise Conflict(
                f"{self.path}, which init has written, can't be moved into storage: "
                f"{describe_error_without_errno(error)}. Delete the file, and add any missing issuer on the Issuers "
                "page (`acme-manager issuer create NAME --ca CA`)"
            ) from None

    async def _store(self, entries: IssuerSettingsRecord) -> None:
        before, after = await self.store.update(lambda record: record if record.revision else self._validate(entries))
        if not before.revision:
            self._record_in_audit_log(after)
        elif replace(before, revision="") != entries:
            _log.warning(
                "the issuers and DNS credentials from init were discarded, because storage has its own. Add any "
                "missing issuer on the Issuers page (`acme-manager issuer create NAME --ca CA`)",
                issuers=list(entries.issuers),
                dns_credentials=list(entries.dns_credentials),
            )

    def _validate(self, entries: IssuerSettingsRecord) -> IssuerSettingsRecord:
        self.validator.require_default_issuer_support()
        return IssuerSettingsRecord(
            issuers={
                name: self.validator.validate_issuer(name, issuer)
                for name, issuer in entries.issuers.items()
                if not self.validator.is_issuer_in_file(name)  # a second run of `init` has replaced the issuer
            },
            dns_credentials={
                name: self.validator.validate_dns_credentials(name, credentials)
                for name, credentials in entries.dns_credentials.items()
            },
            default_issuer=entries.default_issuer,
        )

    def _record_in_audit_log(self, record: IssuerSettingsRecord) -> None:
        detail = describe_save("from acme-manager-server init", is_new=True)
        for name in record.issuers:
            self.audit.record_system_action("issuer.change", Ref(kind=ObjectKind.ISSUER, name=name), detail=detail)
        for name in record.dns_credentials:
            subject = Ref(kind=ObjectKind.DNS_CREDENTIALS, name=name)
            self.audit.record_system_action("dns_credentials.change", subject, detail=detail)
