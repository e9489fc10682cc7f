"""`acme-manager-server storage …`: what an administrator does with embedded storage."""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import trio
from prometheus_client import CollectorRegistry

from acme_manager.cli.goflags import split_arguments
from acme_manager.cli.installed import INSTALLED_SERVER
from acme_manager.cli.prompts import beside, talk
from acme_manager.cli.server_user import act_as_server, as_invoker, in_folder, open_named
from acme_manager.cli.storage_status import StatusFlags, as_json, as_text
from acme_manager.config.load import Sources
from acme_manager.config.model import Config, Flags
from acme_manager.errors import Complaint, ConfigInvalid, Conflict, InvalidRequest, NotFound
from acme_manager.ports.storage import Storage
from acme_manager.ring.settings import name_of, with_members
from acme_manager.services.audit.outbox import HostCommand, leave, noted, outbox_journal
from acme_manager.services.private_ca.builtin_ca import request_intermediate, use_intermediate
from acme_manager.services.runtime.storage import run_for_command
from acme_manager.services.runtime.storage_node import storage_node
from acme_manager.storage.embedded import administration, snapshots
from acme_manager.storage.embedded.admin_client import Keeper
from acme_manager.storage.embedded.decisions import listed
from acme_manager.storage.embedded.folder import StorageFolder, in_use, open_storage_folder, snapshot_name
from acme_manager.storage.embedded.node import StorageNode
from acme_manager.storage.errors import ErrorResponse, NoResponse
from acme_manager.storage.vault import open_vault
from acme_manager.util.clock import SystemClock
from acme_manager.util.files import replacement
from acme_manager.util.pki_files import MAX_FILE_BYTES, Kind, PkiFile, to_pem

PROGRAM = "acme-manager-server storage"
_RESTORED = 60.0  # seconds


def main(words: Sequence[str]) -> int:
    """Run a storage command, and return its exit code. `read_command_line` has checked the words."""
    (action, *arguments), flag_words = split_arguments(StatusFlags, words)
    flags = INSTALLED_SERVER.read(StatusFlags if action == "status" else Flags, PROGRAM, flag_words)
    return talk(lambda: trio.run(_run, action, arguments, flags))


async def _run(action: str, arguments: list[str], flags: Flags) -> int:
    config = Sources.of(flags, os.environ).read(strict=False)
    if config.embedded is None and action != "ca-signed":  # a Vault may lack the CRL of its root, too
        raise ConfigInvalid(
            flags.config_path,
            [
                Complaint(
                    "storage.embedded",
                    "is not set, so this command does not apply. With Vault storage, use Vault's own tools",
                )
            ],
        )
    act_as_server(config)
    flags = with_members(flags, config.common.ring_members)
    if action in _APART:
        return await _APART[action](config, flags, *map(Path, arguments))
    assert config.embedded is not None
    node = await storage_node(config.embedded, flags, StorageFolder(config.embedded.path))
    async with node.keeper(node.keys) as keeper:
        if not await keeper.answers():
            if action == "restore" and node.folder.is_new:
                return await _begin_with(node, config, flags, Path(arguments[0]))
            raise _not_answering(node.folder.path)
        match action:
            case "status":
                status = await administration.read_status(node, keeper)
                wants_json = isinstance(flags, StatusFlags) and flags.json
                print(as_json(status) if wants_json else as_text(status, on_terminal=sys.stdout.isatty()))
                return 0 if status.healthy else 1
            case "create":
                missing = await administration.create(node)
                print("Storage was created" + (f"; {listed(missing)} can join it later" if missing else ""))
                command = HostCommand("storage create", "storage.create", detail=", ".join(missing))
                await leave(config.vault, command.entry())  # not before: there was no storage
            case "forget":
                async with noted(config.vault, HostCommand("storage forget", "storage.forget", arguments[0])):
                    await administration.forget(keeper, arguments[0])
                    print(f"{arguments[0]} was removed from the storage cluster")
            case "snapshot":
                file = in_folder(Path(arguments[0]), snapshot_name(SystemClock().now()))
                async with noted(config.vault, HostCommand("storage snapshot", "storage.snapshot", str(file))):
                    await snapshots.save_snapshot(node, file, as_invoker)
                said = "Restoring it requires the storage secret, so keep a copy of the secret in a separate place"
                print(f"{file} written and verified. {said}", file=beside(file))
            case "restore":
                async with noted(config.vault, _restoring(Path(arguments[0]))):
                    await _restore(node, keeper, Path(arguments[0]))
    return 0


def _not_answering(path: Path) -> Conflict | NotFound:
    if in_use(path):
        return Conflict(f"the server is running, but its embedded storage in {path} is down: see the server log")
    return NotFound(f"no server is running on the storage in {path}: start the server first")


async def _restore(node: StorageNode, keeper: Keeper, file: Path) -> None:
    before = (await keeper.health()).cluster_id
    kept = node.folder.path / snapshot_name(SystemClock().now())
    await snapshots.save_snapshot(node, kept)
    await snapshots.restore_snapshot(node, file, open_named)
    print(f"The snapshot was restored on all nodes. The previous data was saved to {kept}")
    with trio.move_on_after(_RESTORED):
        while True:
            with suppress(NoResponse, ErrorResponse):
                await keeper.log_in()
                break
            await trio.sleep(0.5)
        if (await keeper.health()).cluster_id != before:
            print(
                "The snapshot is from another cluster, so a full restart is required: stop the server on all nodes, "
                "and only then start it again on each node"
            )


def _restoring(file: Path) -> HostCommand:
    return HostCommand("storage restore", "storage.restore", str(file))


async def _begin_with(node: StorageNode, config: Config, flags: Flags, file: Path) -> int:
    """Restore a snapshot before the first start."""
    async with (
        run_for_command(config, flags, CollectorRegistry(), may_create=True),
        noted(config.vault, _restoring(file)),
    ):
        await snapshots.restore_snapshot(node, file, open_named)
    print(
        "The snapshot was restored. Start the server on this host first. Then start the other nodes, which must have "
        "empty storage directories"
    )
    return 0


async def _reset(config: Config, flags: Flags) -> int:
    assert config.embedded is not None
    path, embedded = config.embedded.path, config.embedded
    async with open_storage_folder(path) as folder:
        node = await storage_node(embedded, flags, folder)
        if (completed := folder.completed) is None:
            raise NotFound(f"there is no storage data in {path}, so there is nothing to reset")
        if not await administration.others_work(node):
            raise Conflict(
                "reset refused: this node may have the only copy of the data, because no other node answers with "
                f"working storage. Start any node that is stopped, run `{PROGRAM} status` on each node, and follow its "
                f"advice. To discard all data instead, move all files out of {path} on every node"
            )
        kept = folder.set_aside(completed)
        command = HostCommand("storage reset", "storage.reset", str(kept))
        outbox_journal(config.common.rootpath_certificate, name_of(flags)).add(command.entry())  # for the next start
    print(f"The old data was moved to {kept}. Start the server to rejoin the cluster")
    return 0


async def _request(config: Config, _flags: Flags, file: Path) -> int:
    """Write what a root that is elsewhere is to sign."""
    async with _house_ca(config, "ca-request", file) as storage:
        request = await request_intermediate(storage, config.vault.certificate_prefix)
    with replacement(file, as_invoker) as written:
        written.write(request.encode())
    print(
        f"{file} written. Sign this CSR with your root CA as a CA certificate (keyUsage: keyCertSign, cRLSign). Put "
        f"the result, the root certificate and the root's CRL in one PEM file, and run: {PROGRAM} ca-signed FILE",
        file=beside(file),
    )
    return 0


async def _use_signed(config: Config, _flags: Flags, file: Path) -> int:
    """Take what it has signed."""
    with open_named(file) as signed:
        contents = PkiFile(signed.read(MAX_FILE_BYTES + 1), name=str(file))
    text = to_pem([*contents.certificates, *contents.crls])
    if contents.problems or not text:
        raise InvalidRequest(f"{file} {contents.why_missing(Kind.CERTIFICATE)}")
    async with _house_ca(config, "ca-signed", file) as storage:
        warnings = await use_intermediate(storage, config.vault.certificate_prefix, text, SystemClock().now())
    for warning in warnings:
        print(f"Warning: {warning}", file=sys.stderr)
    print(
        f"{file} was imported; no further action is needed. The server loads it within an hour, or on restart. If the "
        "file contains a new intermediate CA, that CA takes over within a week; the current intermediate CA issues "
        "certificates until then."
    )
    return 0


@asynccontextmanager
async def _house_ca(config: Config, action: str, file: Path) -> AsyncIterator[Storage]:
    command = HostCommand(f"storage {action}", "storage.ca", str(file))
    async with open_vault(config.vault, CollectorRegistry()) as storage, noted(config.vault, command):
        yield storage


_APART: Mapping[str, Callable[..., Awaitable[int]]] = {
    "reset": _reset,
    "ca-request": _request,
    "ca-signed": _use_signed,
}
