"""Gathers the plan's inputs besides the server's list: this host's files, and safety checks for drafted steps.

The synchronous functions in this module block.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

import trio
from msgspec.structs import replace

from acme_manager.agent.config.load import Loaded, kept_by_containers, load_client
from acme_manager.agent.context import Tools
from acme_manager.agent.files.certificate_files import observe
from acme_manager.agent.files.layout import paths_of
from acme_manager.agent.flags import ClientFlags
from acme_manager.agent.hooks import why_unfit
from acme_manager.agent.optional_work import OptionalTask, isolated
from acme_manager.agent.planning import (
    Neighbour,
    NeighbourState,
    OnDisk,
    Situation,
    StepKind,
    Unknown,
    draft,
    is_given_up,
    may_harm_others,
)
from acme_manager.agent.server.client import ManagerRefused, ManagerUnavailable
from acme_manager.agent.server.report import listed_elsewhere, this_host
from acme_manager.agent.state.model import ListedCertificates
from acme_manager.agent.verification.probe import parse_check, probe
from acme_manager.agent.verification.service_config import place_of
from acme_manager.agent.verification.verifier import CHECK_TIMEOUT_SECONDS, Verifier
from acme_manager.errors import ConfigInvalid


def survey(
    situation: Situation,
    loaded: Loaded,
    own: str,
    configurations: Mapping[str, ListedCertificates],
    environ: Mapping[str, str],
) -> Situation:
    """Return the plan input with the state of this host's files, and of other configurations in the same folder."""
    own_listing = configurations.get(own, ListedCertificates())
    folder = situation.config.common.certificate_dir
    return replace(
        situation,
        disk=on_disk(situation),
        unclear=_unclear(loaded, own_listing),
        listed=own_listing.certificates,
        kept=kept_by_containers(folder) if folder is not None else {},
        neighbours=_neighbours_of(own, folder, configurations, environ) if folder is not None else (),
    )


async def with_answers(situation: Situation, tools: Tools, verifier: Verifier) -> Situation:
    """Return the plan input with the facts that may rule out drafted steps: other hosts, rollbacks, files in use.

    Only the affected certificates are checked, each with one request or search.
    """
    other_hosts = dict[str, Mapping[str, str] | Unknown]()
    unusable_reasons = dict[str, str]()
    steps = draft(situation)
    for step in steps:
        if step.present is not None and may_harm_others(step):
            try:
                other_hosts[step.identity] = await listed_elsewhere(tools.manager, step.present)
            except (ManagerUnavailable, ManagerRefused) as error:
                other_hosts[step.identity] = Unknown(str(error))
        if is_given_up(situation, step):
            installed = (await trio.to_thread.run_sync(tools.files(step.identity).installed)).certificate
            unusable_reasons[step.identity] = await why_unfit(installed, situation.record[step.identity], tools)
    to_delete = [step.identity for step in steps if step.action in {StepKind.DELETE, StepKind.REMOVE}]
    common = situation.config.common
    in_use = dict(await verifier.users(common, to_delete))
    with_files = to_delete if common.certificate_dir else []
    for identity in with_files:
        location = await trio.to_thread.run_sync(place_of, paths_of(common, identity).every())
        if location:
            in_use[identity] = (
                f"{location} still refers to its files: configure that service to use another certificate"
            )
    for identity in to_delete:
        with isolated(OptionalTask.VERIFICATION, tools.metrics, CHECK_TIMEOUT_SECONDS) as outcome:
            destination = await _destination_with(identity, tools)
            if destination:
                in_use[identity] = (
                    f"the destination {destination} still serves it: deliver another certificate there, or remove the "
                    "destination from 'destinations'"
                )
        if outcome.failure:
            in_use[identity] = f"a destination may still use the certificate ({outcome.failure})"
    return replace(situation, elsewhere=other_hosts, unfit=unusable_reasons, in_use=in_use)


async def _destination_with(identity: str, tools: Tools) -> str:
    """Return the name of a destination that got this certificate from the agent and still serves it, or empty."""
    state = tools.state_file.notes
    common = tools.config.common
    for destination in tools.config.destinations.values():
        if destination.check and state.handover(destination.name, identity).has:
            with suppress(OSError, ValueError):
                installed = await trio.to_thread.run_sync(paths_of(common, identity).certificate.read_text)
                name = state.certificates[identity].domain
                if (
                    await probe(parse_check(destination.check), installed, name=name, patience=0, now=tools.server_time)
                ).ok:
                    return destination.name
    return ""


def own_path(flags: ClientFlags) -> str:
    """Return the configuration's key in the state file: its absolute path.

    Links may change, so they are not resolved.
    """
    return os.path.abspath(flags.config_path)  # noqa: PTH100


def on_disk(situation: Situation) -> dict[str, OnDisk]:
    """Return the state of the files of all certificates that this agent manages, or has managed."""
    config = situation.config
    server = situation.server
    if config.common.certificate_dir is None:
        return {}
    on_server = {} if isinstance(server, Unknown) else server
    pulled = on_server if situation.pull else ()
    on_devices = {configured.identity for configured in config.certificates if configured.device_key}
    identities = dict.fromkeys([*config.wanted, *pulled, *situation.record])
    return {
        identity: observe(config.common, situation.subject(identity))
        for identity in identities
        if identity not in on_devices
    }


def _unclear(loaded: Loaded, before: ListedCertificates) -> str:
    """Return why entries may be missing from a configuration; empty if it appears complete."""
    if loaded.invalid:
        return "the configuration file is invalid"
    if loaded.unknown:
        return f"the configuration has an unknown key: {loaded.unknown[0]}"
    if before.ended and not loaded.ended:
        return "the configuration file may be truncated: its last line no longer ends with a line break"
    return ""


def _neighbours_of(
    own: str, folder: Path, configurations: Mapping[str, ListedCertificates], environ: Mapping[str, str]
) -> list[Neighbour]:
    """Return the other configurations in the state file of `folder`, starting with those that still use the folder.

    Two configurations with one folder are a mistake, but neither may lose a certificate because of it.
    """
    own_identities = configurations.get(own, ListedCertificates()).certificates
    other_configs = []
    for path, listing in configurations.items():
        if path == own or _are_one(Path(path), Path(own)):
            continue
        state, still_configured = _use_of(Path(path), listing.host, folder, environ)
        identities = listing.certificates
        if state is not NeighbourState.PRESENT:
            # A certificate that the other configuration has left behind belongs to this one, if this one lists it too.
            identities = identities - (own_identities - frozenset(still_configured))
        other_configs.append(Neighbour(path=path, state=state, listed=identities))
    return sorted(other_configs, key=lambda other_config: other_config.state.value)


def _are_one(path: Path, own: Path) -> bool:
    with suppress(OSError):
        return path.samefile(own)
    return False


def _use_of(path: Path, host: str, folder: Path, environ: Mapping[str, str]) -> tuple[NeighbourState, Collection[str]]:
    """Return whether a configuration still uses the folder and, if it has moved, the identities that it lists now."""
    try:
        path.stat()
        config = load_client(path, environ).config
    except FileNotFoundError:
        # The files of other hosts and containers can't be seen from here.
        return (NeighbourState.GONE if host == this_host() else NeighbourState.PRESENT), ()
    except (OSError, ConfigInvalid):
        return NeighbourState.PRESENT, ()
    other_folder = config.common.certificate_dir
    if other_folder is not None and other_folder.resolve() == folder.resolve():
        return NeighbourState.PRESENT, ()
    return NeighbourState.MOVED, config.wanted
