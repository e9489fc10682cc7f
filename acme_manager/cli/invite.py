"""`acme-manager-server invite ADDRESS…`: encrypts what further nodes need, and prints the commands that fetch it."""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from datetime import datetime

import attrs
import msgspec
import trio
from msgspec.structs import replace
from prometheus_client import CollectorRegistry

from acme_manager.cli.goflags import read_or_exit, split_arguments
from acme_manager.cli.prompts import Dialogue, talk
from acme_manager.config import dotenv
from acme_manager.config.flag_types import flag
from acme_manager.config.load import load
from acme_manager.config.model import Config
from acme_manager.domain.invitation_code import InvitationCode
from acme_manager.ring.seeds import Seed, SeedLookup, parse_seed
from acme_manager.ring.settings import other_members
from acme_manager.services.access.invitations import Invitations
from acme_manager.services.audit.outbox import HostCommand, noted
from acme_manager.setup.files import InstallationFlags, write
from acme_manager.setup.other_node import PORT, Bundle, OtherNode
from acme_manager.setup.yaml_text import with_item
from acme_manager.storage.vault import open_vault
from acme_manager.util.clock import SystemClock
from acme_manager.util.files import read_text

_MEMBERS = "ring_members"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class InviteFlags(InstallationFlags):
    """The flags of `invite`. What the server's own flags say is read from the server."""

    server: str = flag("server", f"127.0.0.1:{PORT}", "Address of the server running on this node: host:port or URL.")


def main(words: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    addresses, flag_words = split_arguments(InviteFlags, words)
    flags = read_or_exit(InviteFlags, "acme-manager-server invite", flag_words)
    return talk(lambda: _run(flags, addresses))


def _run(flags: InviteFlags, addresses: list[str]) -> int:
    places = flags.places
    places.require_writable()
    config = load(places.config, dotenv.overlay(os.environ, places.variables()), allow_unverified_plugins=True)
    members = OtherNode(flags.server).members()
    question = "Addresses at which the cluster can reach the new nodes, separated by spaces"
    present = [one.address for one in members]

    def read(text: str) -> list[str]:
        found = _addresses(text)
        if known := [one for one in found if one in present]:
            raise ValueError(f"{', '.join(known)} is already in the cluster")
        return found

    new = Dialogue().ask("ADDRESS", question, read, answer=" ".join(addresses))
    text = before = read_text(places.config)
    for address in dict.fromkeys([*present, *new]):
        if address not in config.common.ring_members:
            text = with_item(text, ("common", _MEMBERS), address)
    bundle = msgspec.json.encode(replace(Bundle.pack(places), config=text.encode()))
    codes = {address: InvitationCode.new() for address in new}
    expires = trio.run(_leave, config, codes, bundle)
    if text != before:
        write(places.config, text.encode())
    url = next((one.url for one in members if one.leader), members[0].url)
    for address, code in codes.items():
        host = parse_seed(address).host
        print(f"\nRun this on {host} before {expires.astimezone():%H:%M}:\n\n    acme-manager-server join {url}\n")
        print(f"The command asks for this one-time code:\n\n    {code.text}")
    others = other_members(present)
    if text != before and others:
        print(f"\nCopy common.ring_members from {places.config} to the other nodes: {', '.join(others)}.")
    return 0


def _addresses(text: str) -> list[str]:
    """Read addresses. Names are looked up, so that each node finds its own address in the list."""
    found = []
    for seed in map(parse_seed, text.replace(",", " ").split()):
        try:
            address = seed.host if seed.lookup is SeedLookup.LITERAL else socket.gethostbyname(seed.host)
        except OSError:
            raise ValueError(f"{seed.host} can't be resolved in DNS: use its IP address instead") from None
        found.append(str(Seed(SeedLookup.LITERAL, address, seed.port)))
    return found


async def _leave(config: Config, codes: dict[str, InvitationCode], bundle: bytes) -> datetime:
    """Store the bundle once for each code, and return when the last of them expires."""
    prefix, command = config.vault.certificate_prefix, HostCommand("invite", "ring.invite", " ".join(codes))
    async with open_vault(config.vault, CollectorRegistry()) as storage, noted(config.vault, command):
        invitations = Invitations(storage=storage, clock=SystemClock(), prefix=prefix)
        return [await invitations.leave(code.id, code.seal(bundle), node=node) for node, code in codes.items()][-1]
