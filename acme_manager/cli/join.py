"""`acme-manager-server join HOST`: makes this host a further node, with the code that `invite` has printed."""

from __future__ import annotations

import shlex
import socket
import sys
from collections.abc import Sequence
from pathlib import Path

import attrs
import msgspec

from acme_manager.cli import storage
from acme_manager.cli.goflags import read_or_exit, split_arguments
from acme_manager.cli.init import start_service
from acme_manager.cli.prompts import Dialogue, prompt, talk
from acme_manager.config.flag_types import flag
from acme_manager.config.load import load
from acme_manager.domain.invitation_code import InvitationCode
from acme_manager.errors import Conflict
from acme_manager.ring.settings import own_members
from acme_manager.setup.files import InstallationFlags, Places
from acme_manager.setup.host_commands import run
from acme_manager.setup.other_node import Bundle, OtherNode
from acme_manager.storage.embedded.folder import StorageFolder, in_use

_HAS_TLS = "-server.tls-"
_PROGRAM = "acme-manager-server join"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class JoinFlags(InstallationFlags):
    """The flags of `join`."""

    instance_id: str = flag("ring.instance-id", "", "Unique name of this node in the cluster. Empty: the host name.")


def main(words: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    (host,), flag_words = split_arguments(JoinFlags, words)
    flags = read_or_exit(JoinFlags, _PROGRAM, flag_words)
    return talk(lambda: _run(flags, host))


def _require_nothing(places: Places) -> None:
    """Raise Conflict if this host has a server, with the command that gives it up. Its storage is kept in any case."""
    taken = [str(one) for one in (places.config, places.env, places.secret) if one.exists()]
    steps = [f'mv {shlex.join(taken)} "$(mktemp -d {shlex.quote(str(places.folder))}/old-XXX)"'] if taken else []
    if places.has_service and run(["systemctl", "show", "-p", "MainPID", "--value", "acme-manager"]).strip() != "0":
        steps.insert(0, "systemctl stop acme-manager")
    runs = not places.has_service and in_use(places.storage)
    if steps or runs:
        told = "this host already has a server. Before it can join a cluster, "
        if runs:
            told += "stop that server and run" if steps else "stop that server"
        else:
            told += "run"
        raise Conflict(f"{told}:\n\n    {' && '.join(steps)}\n" if steps else told)


def _run(flags: JoinFlags, host: str) -> int:
    places = flags.places
    places.require_writable()
    _require_nothing(places)
    other, name = OtherNode(host), flags.instance_id or socket.gethostname()
    if any(one.id == name for one in other.members()):
        raise Conflict(f"the cluster already has a node '{name}': rename this host or pass -ring.instance-id=NAME")
    question, read = "One-time code printed by `acme-manager-server invite`", InvitationCode.read
    code = prompt("code", question, read) if sys.stdin.isatty() else read(sys.stdin.readline())
    bundle = msgspec.json.decode(code.open(other.take(code.id)), type=Bundle)
    written = bundle.unpack(places)
    config, present = load(places.config, places.variables()), places.service_flags()
    own = [f"-ring.instance-id={name}"] if flags.instance_id else []
    wanted = [] if {*bundle.flags_in(places), *own} <= {*present} else [*bundle.flags_in(places), *own]
    there = bool(wanted) and places.set_service_flags(wanted)
    print(f"\nWritten: {', '.join(map(str, [*written, *([places.defaults] if there else [])]))}")
    if config.embedded and not StorageFolder(config.embedded.path).is_new:
        print(
            "\nThis host has storage data from an earlier installation. So that the host can join the cluster, "
            "the old data is moved to the directory shown below. Nothing is deleted."
        )
        storage.main(["reset", f"-config-path={places.config}", f"-env-config-path={places.env}"])
    if wanted and places.defaults and not there:
        print(f"{places.defaults} was not changed. Add these flags to FLAGS in that file: {shlex.join(wanted)}")
    if missing := [one for one in bundle.elsewhere if not Path(one).exists()]:
        print(f"Copy these files from another node to the same paths on this host: {', '.join(missing)}")
    place = f" in FLAGS of {places.defaults}" if places.has_service else ""
    if other.url.startswith("https:") and not (config.tls.is_on or any(_HAS_TLS in one for one in (*present, *wanted))):
        print(
            f"If the other nodes set flags that start with {_HAS_TLS}, set the same flags{place}, and copy the files "
            "that those flags name to this host."
        )
    if not (fits := own_members(config.common.ring_members)):
        print(
            f"None of the addresses in common.ring_members belongs to this host: "
            f"{', '.join(config.common.ring_members)}\nAdd this host's address to that list on all nodes. Behind NAT "
            "(only supported with Vault storage), set -ring.memberlist.bind-addr=0.0.0.0 and "
            f"-ring.instance-addr=PUBLIC_ADDRESS{place}."
        )
    if fits and not missing and (there or not wanted) and start_service(places, Dialogue()):
        print("The server is running and joining the cluster.")
    else:
        print(f"\nStart the server:\n\n    {places.start(wanted)}")
    return 0
