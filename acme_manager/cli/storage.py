"""`acme-manager-server storage …`: administration commands for embedded storage."""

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
_RESTORED = 60.0


def main(words: Sequence[str]) -> int:
    """Run a storage command and return its exit code. `words` must already be validated against the command."""
    (action, *arguments), flag_words = split_arguments(StatusFlags, words)
    flags = INSTALLED_SERVER.read(StatusFlags if action == "status" else Flags, PROGRAM, flag_words)
    return talk(lambda: trio.run(_run, action, arguments, flags))


async def _run(action: str, arguments: list[str], flags: Flags) -> int:
    config = Sources.of(flags, os.environ).read(strict=False)
    if config.embedded is None and action != "ca-signed":  # an external Vault may also need the root's CRL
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
    async with node.keeper(node.keys) as admin_client:
        if not await admin_client.answers():
            if action == "restore" and node.folder.is_new:
                return await _begin_with(node, config, flags, Path(arguments[0]))
            raise _not_answering(node.folder.path)
        match action:
            case "status":
                status = await administration.read_status(node, admin_client)
                wants_json = isinstance(flags, StatusFlags) and flags.json
                print(as_json(status) if wants_json else as_text(status, on_terminal=sys.stdout.isatty()))
                return 0 if status.healthy else 1
            case "create":
                unreachable_nodes = await administration.create(node)
                print(
                    "Storage was created"
                    + (f"; {listed(unreachable_nodes)} can join it later" if unreachable_nodes else "")
                )
                command = HostCommand("storage create", "storage.create", detail=", ".join(unreachable_nodes))
                await leave(config.vault, command.entry())  # recorded afterwards, because storage didn't exist before
            case "forget":
                async with noted(config.vault, HostCommand("storage forget", "storage.forget", arguments[0])):
                    await administration.forget(admin_client, arguments[0])
                    print(f"{arguments[0]} was removed from the storage cluster")
            case "snapshot":
                file = in_folder(Path(arguments[0]), snapshot_name(SystemClock().now()))
                async with noted(config.vault, HostCommand("storage snapshot", "storage.snapshot", str(file))):
                    await snapshots.save_snapshot(node, file, as_invoker)
                advice = "Restoring it requires the storage secret, so keep a copy of the secret in a separate place"
                print(f"{file} written and verified. {advice}", file=beside(file))
            case "restore":
                async with noted(config.vault, _restoring(Path(arguments[0]))):
                    await _restore(node, admin_client, Path(arguments[0]))
    return 0


def _not_answering(path: Path) -> Conflict | NotFound:
    if in_use(path):
        return Conflict(f"the server is running, but its embedded storage in {path} is down: see the server log")
    return NotFound(f"no server is running on the storage in {path}: start the server first")


async def _restore(node: StorageNode, keeper: Keeper, file: Path) -> None:
    """Save the current data to a new snapshot, then restore `snapshot_file` on all nodes."""
    previous_cluster_id = (await keeper.health()).cluster_id
    safety_snapshot = node.folder.path / snapshot_name(SystemClock().now())
    await snapshots.save_snapshot(node, safety_snapshot)
    await snapshots.restore_snapshot(node, file, open_named)
    print(f"The snapshot was restored on all nodes. The previous data was saved to {safety_snapshot}")
    with trio.move_on_after(_RESTORED):
        while True:
            with suppress(NoResponse, ErrorResponse):
                await keeper.log_in()
                break
            await trio.sleep(0.5)
        if (await keeper.health()).cluster_id != previous_cluster_id:
            print(
                "The snapshot is from another cluster, so a full restart is required: stop the server on all nodes, "
                "and only then start it again on each node"
            )


def _restoring(file: Path) -> HostCommand:
    return HostCommand("storage restore", "storage.restore", str(file))


async def _begin_with(node: StorageNode, config: Config, flags: Flags, file: Path) -> int:
    """Restore a snapshot into the storage of a node that has never been started."""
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
    """Move this node's data aside, so that the node rejoins the cluster empty."""
    assert config.embedded is not None
    path = config.embedded.path
    embedded = config.embedded
    async with open_storage_folder(path) as folder:
        node = await storage_node(embedded, flags, folder)
        completed = folder.completed
        if completed is None:
            raise NotFound(f"there is no storage data in {path}, so there is nothing to reset")
        if not await administration.others_work(node):
            raise Conflict(
                "reset refused: this node may have the only copy of the data, because no other node answers with "
                f"working storage. Start any node that is stopped, run `{PROGRAM} status` on each node, and follow its "
                f"advice. To discard all data instead, move all files out of {path} on every node"
            )
        old_data_path = folder.set_aside(completed)
        command = HostCommand("storage reset", "storage.reset", str(old_data_path))
        outbox_journal(config.common.rootpath_certificate, name_of(flags)).add(command.entry())  # audited at next start
    print(f"The old data was moved to {old_data_path}. Start the server to rejoin the cluster")
    return 0


async def _request(config: Config, _flags: Flags, file: Path) -> int:
    """Write the CSR for the private CA's intermediate, to be signed by an external root CA."""
    async with _house_ca(config, "ca-request", file) as storage:
        csr = await request_intermediate(storage, config.vault.certificate_prefix)
    with replacement(file, as_invoker) as output:
        output.write(csr.encode())
    print(
        f"{file} written. Sign this CSR with your root CA as a CA certificate (keyUsage: keyCertSign, cRLSign). Put "
        f"the result, the root certificate and the root's CRL in one PEM file, and run: {PROGRAM} ca-signed FILE",
        file=beside(file),
    )
    return 0


async def _use_signed(config: Config, _flags: Flags, file: Path) -> int:
    """Import the intermediate certificate or CRL that an external root CA has signed."""
    with open_named(file) as signed_file:
        contents = PkiFile(signed_file.read(MAX_FILE_BYTES + 1), name=str(file))
    pem = to_pem([*contents.certificates, *contents.crls])
    if contents.problems or not pem:
        raise InvalidRequest(f"{file} {contents.why_missing(Kind.CERTIFICATE)}")
    async with _house_ca(config, "ca-signed", file) as storage:
        warnings = await use_intermediate(storage, config.vault.certificate_prefix, pem, SystemClock().now())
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
    """Open storage for a private CA command, and record the command in the audit log."""
    command = HostCommand(f"storage {action}", "storage.ca", str(file))
    async with open_vault(config.vault, CollectorRegistry()) as storage, noted(config.vault, command):
        yield storage


_APART: Mapping[str, Callable[..., Awaitable[int]]] = {
    "reset": _reset,
    "ca-request": _request,
    "ca-signed": _use_signed,
}
