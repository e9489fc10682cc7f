"""`acme-manager-server storage …`: what an administrator does with embedded storage."""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import trio
from prometheus_client import CollectorRegistry

from acme_manager.cli.dialogue import beside, talk
from acme_manager.cli.goflags import HELP, split_command, usage
from acme_manager.cli.installed import INSTALLED_SERVER
from acme_manager.cli.server_user import act_as_server, as_invoker, in_folder, open_named
from acme_manager.clock import SystemClock
from acme_manager.config.flag import flags_of
from acme_manager.config.load import Sources
from acme_manager.config.model import Config, Flags
from acme_manager.errors import Complaint, ConfigInvalid, Conflict, InvalidRequest, NotFound
from acme_manager.files import replacement
from acme_manager.pki_files import MAX_FILE_BYTES, Kind, PkiFile, to_pem
from acme_manager.ports import Storage
from acme_manager.ring.settings import name_of, with_members
from acme_manager.services.audit.outbox import HostCommand, leave, noted, outbox_journal
from acme_manager.services.issuers.house_ca import request_intermediate, use_intermediate
from acme_manager.services.storage import run_for_command
from acme_manager.services.storage_node import storage_node
from acme_manager.storage.embedded import administration
from acme_manager.storage.embedded.decisions import listed
from acme_manager.storage.embedded.folder import StorageFolder, in_use, open_storage_folder, snapshot_name
from acme_manager.storage.embedded.keeper import Keeper
from acme_manager.storage.embedded.node import StorageNode
from acme_manager.storage.errors import ErrorResponse, NoResponse
from acme_manager.storage.vault import open_vault

PROGRAM = "acme-manager-server storage"
ACTIONS = {
    "status": "Show the nodes of the storage, and what is wrong; the exit code is 1 if something is.",
    "create": "Create the storage of a new cluster without the members that can't be reached.",
    "forget": "Remove a node that is gone for good.",
    "snapshot": "Save the whole storage to this file, or to a new one in this folder.",
    "restore": "Replace the whole storage by this snapshot, after saving what it has.",
    "ca-request": "Write the request for a certificate of the house's CA by your own root to this file.",
    "ca-signed": "Use what your root has signed: a certificate, in a file with the root's and its CRL, or a new CRL.",
    "reset": "Set the data of this node aside, so that it joins the others again. The server must not run.",
}
_ARGUMENTS = {"forget": "ADDRESS", **dict.fromkeys(("snapshot", "restore", "ca-request", "ca-signed"), "FILE")}
_FLAGS = ("config-path", "env-config-path", "ring.instance-addr", "ring.instance-port", "ring.join-members")
_RESTORED = 60.0  # seconds


def main(words: Sequence[str]) -> int:
    """Run a command, and return its exit code."""
    given, others = split_command(Flags, PROGRAM, words, ACTIONS)
    if set(words) & HELP:
        print(_help(), end="")
        return 0
    flags = INSTALLED_SERVER.read(Flags, PROGRAM, others)
    action, *arguments = given or [""]
    if action not in ACTIONS or len(arguments) != (action in _ARGUMENTS):
        wanted = _form(action) if action in ACTIONS else f"{PROGRAM} {' | '.join(ACTIONS)}"
        print(_help(), flush=True)
        print(f"write: {wanted}", file=sys.stderr)
        return 2
    return talk(lambda: trio.run(_run, action, arguments, flags))


def _form(action: str) -> str:
    return f"{PROGRAM} {action} {_ARGUMENTS.get(action, '')}".rstrip()


def _help() -> str:
    """Return the commands, and those of the server's flags that they depend on. They accept all of them."""
    commands = "".join(f"{_form(action)}\n\t{help}\n" for action, help in ACTIONS.items())
    flags = [flag for flag in flags_of(Flags) if flag.name in _FLAGS]
    return f"{commands}\nGive them the same flags as the server. {usage(PROGRAM, flags, everything=True)}"


async def _run(action: str, arguments: list[str], flags: Flags) -> int:
    config = Sources.of(flags, os.environ).read(strict=False)
    if config.embedded is None and action != "ca-signed":  # a Vault may lack the CRL of its root, too
        raise ConfigInvalid(flags.config_path, [Complaint("storage.embedded", "is missing: storage is not embedded")])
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
                told, well = await administration.describe(node, keeper)
                print(*told, sep="\n")
                return 0 if well else 1
            case "create":
                missing = await administration.create(node)
                print("The storage is created" + (f"; {listed(missing)} can join it later" if missing else ""))
                command = HostCommand("storage create", "storage.create", detail=", ".join(missing))
                await leave(config.vault, command.entry())  # not before: there was no storage
            case "forget":
                async with noted(config.vault, HostCommand("storage forget", "storage.forget", arguments[0])):
                    await administration.forget(keeper, arguments[0])
                    print(f"{arguments[0]} no longer belongs to the storage")
            case "snapshot":
                file = in_folder(Path(arguments[0]), snapshot_name(SystemClock().now()))
                async with noted(config.vault, HostCommand("storage snapshot", "storage.snapshot", str(file))):
                    await administration.save_snapshot(node, file, as_invoker)
                said = "It can be read only with the storage secret: keep a copy of that elsewhere"
                print(f"{file} written and verified. {said}", file=beside(file))
            case "restore":
                async with noted(config.vault, _restoring(Path(arguments[0]))):
                    await _restore(node, keeper, Path(arguments[0]))
    return 0


def _not_answering(path: Path) -> Conflict | NotFound:
    if in_use(path):
        return Conflict(f"the server runs, but not its storage in {path}: /ready and its log say why")
    return NotFound(f"no server runs with its storage in {path}: start it first")


async def _restore(node: StorageNode, keeper: Keeper, file: Path) -> None:
    before = (await keeper.health()).cluster_id
    kept = node.folder.path / snapshot_name(SystemClock().now())
    await administration.save_snapshot(node, kept)
    await administration.restore_snapshot(node, file, open_named)
    print(f"The storage of all nodes is as the snapshot has it. What it had before is in {kept}")
    with trio.move_on_after(_RESTORED):
        while True:
            with suppress(NoResponse, ErrorResponse):
                await keeper.log_in()
                break
            await trio.sleep(0.5)
        if (await keeper.health()).cluster_id != before:
            print("It is from another cluster: stop the servers of all nodes, and then start them again")


def _restoring(file: Path) -> HostCommand:
    return HostCommand("storage restore", "storage.restore", str(file))


async def _begin_with(node: StorageNode, config: Config, flags: Flags, file: Path) -> int:
    """Restore a snapshot before the first start."""
    async with (
        run_for_command(config, flags, CollectorRegistry(), may_create=True),
        noted(config.vault, _restoring(file)),
    ):
        await administration.restore_snapshot(node, file, open_named)
    print("This node has what the snapshot has. Start its server, and then the others, whose storage must be empty")
    return 0


async def _reset(config: Config, flags: Flags) -> int:
    assert config.embedded is not None
    path, embedded = config.embedded.path, config.embedded
    async with open_storage_folder(path) as folder:
        node = await storage_node(embedded, flags, folder)
        if (completed := folder.completed) is None:
            raise NotFound(f"there is no data in {path}")
        if not await administration.others_work(node):
            raise Conflict(
                "this node may have the only copy of the data: no others have a storage that works without it. Start "
                f"them, do what `{PROGRAM} status` says there; or, to begin anew, move what is in {path} away on each"
            )
        kept = folder.set_aside(completed)
        command = HostCommand("storage reset", "storage.reset", str(kept))
        outbox_journal(config.common.rootpath_certificate, name_of(flags)).add(command.entry())  # for the next start
    print(f"The data is in {kept}. Start the server: it joins the others")
    return 0


async def _request(config: Config, _flags: Flags, file: Path) -> int:
    """Write what a root that is elsewhere is to sign."""
    async with _house_ca(config, "ca-request", file) as storage:
        request = await request_intermediate(storage, config.vault.certificate_prefix)
    with replacement(file, as_invoker) as written:
        written.write(request.encode())
    told = "Have your root sign it as a CA (keyUsage: keyCertSign, cRLSign), add the root's certificate and CRL, in PEM"
    print(f"{file} written. {told}, and run: {_form('ca-signed')}", file=beside(file))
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
    print("The server has it within an hour, or once it is restarted. A new CA signs up to a week later")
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
