"""`acme-manager-server invite ADDRESS…`: stores an encrypted bundle for new nodes and prints their join commands."""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path

import attrs
import msgspec
import trio
from msgspec.structs import replace
from prometheus_client import CollectorRegistry

from acme_manager.common.cli.goflags import parse_flags_or_exit, split_arguments_and_flags
from acme_manager.common.cli.prompts import SettingPrompter, run_and_print_errors
from acme_manager.common.config import dotenv
from acme_manager.common.config.flag_types import flag
from acme_manager.common.config.load import load_config
from acme_manager.common.config.model import Config
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.config.yaml_text import append_yaml_list_item
from acme_manager.common.installation.files import InstallationFlags, ServerInstallationPaths
from acme_manager.common.storage.vault import open_vault
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.files import read_text_file
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.cli.dry_run import DRY_RUN_SUMMARY, describe_file_write, print_config_changes
from acme_manager.server.ring.seeds import Seed, SeedLookup, parse_seed
from acme_manager.server.ring.settings import list_remote_member_hosts
from acme_manager.server.services.access.invitations import InvitationStore
from acme_manager.server.services.audit.outbox import AuditedCommand, audit_command
from acme_manager.server.setup.other_node import DEFAULT_SERVER_PORT, NodeConfigBundle, UnauthenticatedNodeClient

_RING_MEMBERS_KEY = "ring_members"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class InviteFlags(InstallationFlags):
    """The flags of `invite`. The values of the server's own flags are read from the running server."""

    server: str = flag(
        "server", f"127.0.0.1:{DEFAULT_SERVER_PORT}", "Address of the server running on this node: host:port or URL."
    )
    dry_run: bool = flag("dry-run", False, "List the invitations and the changes to config.yml, and change nothing.")


def main(words: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    addresses, flag_words = split_arguments_and_flags(InviteFlags, words)
    flags = parse_flags_or_exit(InviteFlags, "acme-manager-server invite", flag_words)
    return run_and_print_errors(lambda: _invite_nodes(flags, addresses))


def _invite_nodes(flags: InviteFlags, addresses: list[str]) -> int:
    places = flags.installation_paths
    places.require_writable()
    config = load_config(
        places.config, dotenv.merge_environment(os.environ, places.read_env_variables()), allow_unverified_plugins=True
    )
    members = UnauthenticatedNodeClient(flags.server).fetch_live_members()
    question = "Addresses at which the cluster can reach the new nodes, separated by spaces"
    member_addresses = [member.address for member in members]

    def parse_new_addresses(text: str) -> list[str]:
        parsed_addresses = _resolve_node_addresses(text)
        duplicates = [address for address in parsed_addresses if address in member_addresses]
        if duplicates:
            raise ValueError(f"{', '.join(duplicates)} is already in the cluster")
        return parsed_addresses

    new_addresses = SettingPrompter().ask_setting("ADDRESS", question, parse_new_addresses, answer=" ".join(addresses))
    config_text = original_text = read_text_file(places.config)
    for address in dict.fromkeys([*member_addresses, *new_addresses]):
        if address not in config.common.ring_members:
            config_text = append_yaml_list_item(config_text, ("common", _RING_MEMBERS_KEY), address)
    bundle = msgspec.json.encode(replace(NodeConfigBundle.from_installation(places), config=config_text.encode()))
    if flags.dry_run:
        print(f"Would invite {', '.join(new_addresses)}")
        if config_text != original_text:
            print(describe_file_write(places.config))
            print_config_changes(original_text, config_text)
        print(DRY_RUN_SUMMARY)
        return 0
    codes = {address: InvitationCode.generate() for address in new_addresses}
    expires_at = trio.run(_store_invitations, config, codes, bundle)
    if config_text != original_text:
        write_config_file_atomically(places.config, config_text.encode())
    _print_missing_secrets_notice(config, places)
    url = next((member.url for member in members if member.leader), members[0].url)
    for address, code in codes.items():
        host = parse_seed(address).host
        print(f"\nRun this on {host} before {expires_at.astimezone():%H:%M}:\n\n    acme-manager-server join {url}\n")
        print(f"The command asks for this one-time code:\n\n    {code.text}")
    other_nodes = list_remote_member_hosts(member_addresses)
    if config_text != original_text and other_nodes:
        print(f"\nCopy common.ring_members from {places.config} to the other nodes: {', '.join(other_nodes)}.")
    return 0


def _print_missing_secrets_notice(config: Config, places: ServerInstallationPaths) -> None:
    """Print the secrets that the configuration refers to, and that the invitation doesn't carry."""
    variables = places.read_env_variables()
    missing = [
        str(reference)
        for reference in config.referenced_secrets
        if not (_is_in_directory(reference.file, places.config_dir) or reference.variable in variables)
    ]
    if missing:
        print(f"\nBefore you run join, provide these secrets on each new node: {', '.join(dict.fromkeys(missing))}.")


def _is_in_directory(file: Path | None, directory: Path) -> bool:
    return file is not None and Path(os.path.normpath(file)).is_relative_to(directory)


def _resolve_node_addresses(text: str) -> list[str]:
    """Parse node addresses and resolve host names, so that each node finds its own IP address in the list."""
    addresses = []
    for seed in map(parse_seed, text.replace(",", " ").split()):
        try:
            address = seed.host if seed.lookup is SeedLookup.LITERAL else socket.gethostbyname(seed.host)
        except OSError:
            raise ValueError(f"{seed.host} can't be resolved in DNS: use its IP address instead") from None
        addresses.append(str(Seed(SeedLookup.LITERAL, address, seed.port)))
    return addresses


async def _store_invitations(config: Config, codes: dict[str, InvitationCode], bundle: bytes) -> datetime:
    """Store the bundle, encrypted once for each code, and return the expiry time of the last invitation."""
    prefix = config.vault.certificate_prefix
    command = AuditedCommand("invite", "ring.invite", Ref(kind=ObjectKind.NODE, name=" ".join(codes)))
    async with open_vault(config.vault, CollectorRegistry()) as storage, audit_command(config.vault, command):
        invitations = InvitationStore(storage=storage, clock=SystemClock(), prefix=prefix)
        return [
            await invitations.create_invitation(code.id, code.encrypt(bundle), node=node)
            for node, code in codes.items()
        ][-1]
