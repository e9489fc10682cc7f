"""`acme-manager-server join HOST`: adds this host to a cluster, using the one-time code that `invite` printed."""

from __future__ import annotations

import shlex
import socket
import sys
from collections.abc import Sequence
from pathlib import Path

import attrs
import msgspec

from acme_manager.common.cli.goflags import parse_flags_or_exit, split_arguments_and_flags
from acme_manager.common.cli.prompts import SettingPrompter, prompt_until_valid, run_and_print_errors
from acme_manager.common.config.flag_types import flag
from acme_manager.common.config.model import Config
from acme_manager.common.errors import ConfigInvalid, Conflict
from acme_manager.common.installation.files import InstallationFlags, ServerInstallationPaths
from acme_manager.common.installation.host_commands import run_host_command
from acme_manager.common.installation.secret_files import SECRET_FILE_SUFFIX
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.server.cli.data import storage
from acme_manager.server.cli.dry_run import DRY_RUN_SUMMARY
from acme_manager.server.cli.installation.init import offer_to_start_service
from acme_manager.server.embedded_storage.folder import StorageFolder, is_storage_folder_locked
from acme_manager.server.ring.settings import list_local_member_addresses
from acme_manager.server.setup.backup_folders import DROP_IN_FILE
from acme_manager.server.setup.installed_config import load_installed_config
from acme_manager.server.setup.other_node import NodeConfigBundle, UnauthenticatedNodeClient

_TLS_FLAG_PREFIX = "server.tls-"
_PROGRAM = "acme-manager-server join"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class JoinFlags(InstallationFlags):
    """The flags of `join`."""

    instance_id: str = flag("ring.instance-id", "", "Unique name of this node in the cluster. Empty: the host name.")
    dry_run: bool = flag(
        "dry-run", False, "Check this host and list what would change, without using the one-time code."
    )


def main(words: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    (host,), flag_words = split_arguments_and_flags(JoinFlags, words)
    flags = parse_flags_or_exit(JoinFlags, _PROGRAM, flag_words)
    return run_and_print_errors(lambda: _join_cluster(flags, host))


def _require_no_existing_server(places: ServerInstallationPaths) -> None:
    """Raise Conflict if this host already has a server, with the commands that retire it. Its storage is kept."""
    files = [places.config, places.env, places.storage_secret_file]
    if places.config.exists():  # otherwise, secret files may have been provided for this join
        files += sorted(places.config_dir.glob(f"*{SECRET_FILE_SUFFIX}"))
    existing_files = [str(path) for path in dict.fromkeys(files) if path.exists()]
    steps = []
    if existing_files:
        steps.append(f'mv {shlex.join(existing_files)} "$(mktemp -d {shlex.quote(str(places.config_dir))}/old-XXX)"')
    if (
        places.has_systemd_service
        and run_host_command(["systemctl", "show", "-p", "MainPID", "--value", "acme-manager"]).strip() != "0"
    ):
        steps.insert(0, "systemctl stop acme-manager")
    runs_without_service = not places.has_systemd_service and is_storage_folder_locked(places.storage_dir)
    if steps or runs_without_service:
        message = "this host already has a server. Before it can join a cluster, "
        if runs_without_service:
            message += "stop that server and run" if steps else "stop that server"
        else:
            message += "run"
        raise Conflict(f"{message}:\n\n    {' && '.join(steps)}\n" if steps else message)


def _load_received_config(places: ServerInstallationPaths, flags: Sequence[str]) -> Config:
    """Load the files of the invitation. Raises Conflict with the remaining steps, because join can't be repeated."""
    try:
        return load_installed_config(places)
    except ConfigInvalid as error:
        reset = ""
        if not StorageFolder(places.storage_dir).is_new:
            reset = f"    acme-manager-server storage reset{places.path_flags_suffix}\n"
        raise Conflict(
            f"\n{error.error_lines}\n\nThis host can't load the configuration yet. Provide what is missing, then run:"
            f"\n\n{reset}    {places.format_start_command(flags)}"
        ) from None


def _print_dry_run(places: ServerInstallationPaths, node_name: str) -> None:
    """Print the changes that are known without the invitation, which can be fetched only once."""
    print(f"Would join the cluster as the node {node_name}")
    print(f"Would write {places.config}, {places.env} and the files that they refer to, without overwriting a file")
    if places.defaults_file and places.defaults_file.exists() and not places.read_service_flags():
        print(f"Would add the cluster's service flags, if there are any, to {places.defaults_file}")
    if not StorageFolder(places.storage_dir).is_new:
        print(f"Would move the data in {places.storage_dir} aside, if the cluster's storage uses that directory")
    print(DRY_RUN_SUMMARY)


def _join_cluster(flags: JoinFlags, host: str) -> int:
    places = flags.installation_paths
    places.require_writable()
    _require_no_existing_server(places)
    cluster_node = UnauthenticatedNodeClient(host)
    node_name = flags.instance_id or socket.gethostname()
    if any(member.id == node_name for member in cluster_node.fetch_live_members()):
        raise Conflict(
            f"the cluster already has a node '{node_name}': rename this host or pass --ring.instance-id=NAME"
        )
    if flags.dry_run:
        _print_dry_run(places, node_name)
        return 0
    question = "One-time code printed by `acme-manager-server invite`"
    parse_code = InvitationCode.parse
    code = prompt_until_valid("code", question, parse_code) if sys.stdin.isatty() else parse_code(sys.stdin.readline())
    bundle = msgspec.json.decode(code.decrypt(cluster_node.redeem_invitation(code.id)), type=NodeConfigBundle)
    written_paths = bundle.write_files(places)
    current_flags = places.read_service_flags()
    instance_flags = [f"--ring.instance-id={node_name}"] if flags.instance_id else []
    required_flags = [*bundle.relocate_flags(places), *instance_flags]
    flags_to_add = [] if places.has_service_flags(required_flags) else required_flags
    flags_saved = bool(flags_to_add) and places.write_service_flags_if_unset(flags_to_add)
    changed_paths = [*written_paths, places.defaults_file] if flags_saved else written_paths
    print(f"\nWritten: {', '.join(map(str, changed_paths))}")
    if flags_to_add and places.defaults_file and not flags_saved:
        print(
            f"{places.defaults_file} was not changed. Add these flags to FLAGS in that file: {shlex.join(flags_to_add)}"
        )
    missing_files = [path for path in bundle.elsewhere if Path(path) != DROP_IN_FILE and not Path(path).exists()]
    if missing_files:
        print(f"Copy these files from another node to the same paths on this host: {', '.join(missing_files)}")
    config = _load_received_config(places, flags_to_add)
    if config.embedded and not StorageFolder(config.embedded.path).is_new:
        print(
            "\nThis host has storage data from an earlier installation. So that the host can join the cluster, "
            "the old data is moved to the directory shown below. Nothing is deleted."
        )
        storage.main(["reset", f"--config-path={places.config}", f"--env-config-path={places.env}"])
    if config.backup.folders:
        print(
            f"To copy this node's backups to {', '.join(map(str, config.backup.folders))}, mount the folders, and "
            f"run: acme-manager-server backup-schedule{places.path_flags_suffix}"
        )
    location_hint = f" in FLAGS of {places.defaults_file}" if places.has_systemd_service else ""
    if cluster_node.url.startswith("https:") and not (
        config.tls.is_enabled or any(_TLS_FLAG_PREFIX in word for word in (*current_flags, *flags_to_add))
    ):
        print(
            f"If the other nodes have flags starting with --{_TLS_FLAG_PREFIX}, set the same flags{location_hint}, and "
            "copy the files that those flags name to this host."
        )
    own_addresses = list_local_member_addresses(config.common.ring_members)
    if not own_addresses:
        print(
            f"None of the addresses in common.ring_members belongs to this host: "
            f"{', '.join(config.common.ring_members)}\nAdd this host's address to that list on all nodes. Behind NAT "
            "(only supported with Vault storage), set --ring.memberlist.bind-addr=0.0.0.0 and "
            f"--ring.instance-addr=PUBLIC_ADDRESS{location_hint}."
        )
    is_ready = bool(own_addresses) and not missing_files and (flags_saved or not flags_to_add)
    if is_ready and offer_to_start_service(places, SettingPrompter()):
        print("The server is running and joining the cluster.")
    else:
        print(f"\nStart the server:\n\n    {places.format_start_command(flags_to_add)}")
    return 0
