"""`acme-manager-server join HOST`: adds this host to a cluster, using the one-time code that `invite` printed."""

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
    """Raise Conflict if this host already has a server, with the commands that retire it. Its storage is kept."""
    existing_files = [str(path) for path in (places.config, places.env, places.secret) if path.exists()]
    steps = []
    if existing_files:
        steps.append(f'mv {shlex.join(existing_files)} "$(mktemp -d {shlex.quote(str(places.folder))}/old-XXX)"')
    if places.has_service and run(["systemctl", "show", "-p", "MainPID", "--value", "acme-manager"]).strip() != "0":
        steps.insert(0, "systemctl stop acme-manager")
    runs_without_service = not places.has_service and in_use(places.storage)
    if steps or runs_without_service:
        message = "this host already has a server. Before it can join a cluster, "
        if runs_without_service:
            message += "stop that server and run" if steps else "stop that server"
        else:
            message += "run"
        raise Conflict(f"{message}:\n\n    {' && '.join(steps)}\n" if steps else message)


def _run(flags: JoinFlags, host: str) -> int:
    places = flags.places
    places.require_writable()
    _require_nothing(places)
    cluster_node = OtherNode(host)
    node_name = flags.instance_id or socket.gethostname()
    if any(member.id == node_name for member in cluster_node.members()):
        raise Conflict(f"the cluster already has a node '{node_name}': rename this host or pass -ring.instance-id=NAME")
    question = "One-time code printed by `acme-manager-server invite`"
    parse_code = InvitationCode.read
    code = prompt("code", question, parse_code) if sys.stdin.isatty() else parse_code(sys.stdin.readline())
    bundle = msgspec.json.decode(code.open(cluster_node.take(code.id)), type=Bundle)
    written_paths = bundle.unpack(places)
    config = load(places.config, places.variables())
    current_flags = places.service_flags()
    instance_flags = [f"-ring.instance-id={node_name}"] if flags.instance_id else []
    required_flags = [*bundle.flags_in(places), *instance_flags]
    flags_to_add = [] if set(required_flags) <= set(current_flags) else required_flags
    flags_saved = bool(flags_to_add) and places.set_service_flags(flags_to_add)
    changed_paths = [*written_paths, places.defaults] if flags_saved else written_paths
    print(f"\nWritten: {', '.join(map(str, changed_paths))}")
    if config.embedded and not StorageFolder(config.embedded.path).is_new:
        print(
            "\nThis host has storage data from an earlier installation. So that the host can join the cluster, "
            "the old data is moved to the directory shown below. Nothing is deleted."
        )
        storage.main(["reset", f"-config-path={places.config}", f"-env-config-path={places.env}"])
    if flags_to_add and places.defaults and not flags_saved:
        print(f"{places.defaults} was not changed. Add these flags to FLAGS in that file: {shlex.join(flags_to_add)}")
    missing_files = [path for path in bundle.elsewhere if not Path(path).exists()]
    if missing_files:
        print(f"Copy these files from another node to the same paths on this host: {', '.join(missing_files)}")
    location_hint = f" in FLAGS of {places.defaults}" if places.has_service else ""
    if cluster_node.url.startswith("https:") and not (
        config.tls.is_on or any(_HAS_TLS in word for word in (*current_flags, *flags_to_add))
    ):
        print(
            f"If the other nodes set flags that start with {_HAS_TLS}, set the same flags{location_hint}, and "
            "copy the files that those flags name to this host."
        )
    own_addresses = own_members(config.common.ring_members)
    if not own_addresses:
        print(
            f"None of the addresses in common.ring_members belongs to this host: "
            f"{', '.join(config.common.ring_members)}\nAdd this host's address to that list on all nodes. Behind NAT "
            "(only supported with Vault storage), set -ring.memberlist.bind-addr=0.0.0.0 and "
            f"-ring.instance-addr=PUBLIC_ADDRESS{location_hint}."
        )
    is_ready = own_addresses and not missing_files and (flags_saved or not flags_to_add)
    if is_ready and start_service(places, Dialogue()):
        print("The server is running and joining the cluster.")
    else:
        print(f"\nStart the server:\n\n    {places.start(flags_to_add)}")
    return 0
