"""What a plan is based on, besides the server's list: this host's files, and answers about steps of the draft.

What is not async blocks.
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
    """Return the situation with what the files of this host say. `configurations` use the folder, `own` is ours."""
    before, folder = configurations.get(own, ListedCertificates()), situation.config.common.certificate_dir
    return replace(
        situation,
        disk=on_disk(situation),
        unclear=_unclear(loaded, before),
        listed=before.certificates,
        kept=kept_by_containers(folder) if folder is not None else {},
        neighbours=_neighbours_of(own, folder, configurations, environ) if folder is not None else (),
    )


async def with_answers(situation: Situation, tools: Tools, verifier: Verifier) -> Situation:
    """Return the situation with what speaks against steps of the draft: a request or a search for each is enough."""
    elsewhere, unfit, steps = dict[str, Mapping[str, str] | Unknown](), dict[str, str](), draft(situation)
    for step in steps:
        if step.present is not None and may_harm_others(step):
            try:
                elsewhere[step.identity] = await listed_elsewhere(tools.manager, step.present)
            except (ManagerUnavailable, ManagerRefused) as error:
                elsewhere[step.identity] = Unknown(str(error))
        if is_given_up(situation, step):
            installed = (await trio.to_thread.run_sync(tools.files(step.identity).installed)).certificate
            unfit[step.identity] = await why_unfit(installed, situation.record[step.identity], tools)
    going = [step.identity for step in steps if step.action in {StepKind.DELETE, StepKind.REMOVE}]
    common = situation.config.common
    used = dict(await verifier.users(common, going))
    for one in going if common.certificate_dir else ():
        if settings := await trio.to_thread.run_sync(place_of, paths_of(common, one).every()):
            used[one] = f"{settings} still refers to its files: configure that service to use another certificate"
    for identity in going:
        with isolated(OptionalTask.VERIFICATION, tools.metrics, CHECK_TIMEOUT_SECONDS) as outcome:
            destination = await _destination_with(identity, tools)
            if destination:
                used[identity] = (
                    f"the destination {destination} still serves it: deliver another certificate there, or remove the "
                    "destination from 'destinations'"
                )
        if outcome.failure:
            used[identity] = f"a destination may still use the certificate ({outcome.failure})"
    return replace(situation, elsewhere=elsewhere, unfit=unfit, in_use=used)


async def _destination_with(identity: str, tools: Tools) -> str:
    """Return a destination that has got a certificate from here, and still shows it; empty if none does."""
    notes, common = tools.state_file.notes, tools.config.common
    for one in tools.config.destinations.values():
        if one.check and notes.handover(one.name, identity).has:
            with suppress(OSError, ValueError):
                installed = await trio.to_thread.run_sync(paths_of(common, identity).certificate.read_text)
                name = notes.certificates[identity].domain
                if (await probe(parse_check(one.check), installed, name=name, patience=0, now=tools.server_time)).ok:
                    return one.name
    return ""


def own_path(flags: ClientFlags) -> str:
    """Return the name of our configuration in the record: its path, with links as they are, since they may change."""
    return os.path.abspath(flags.config_path)  # noqa: PTH100


def on_disk(situation: Situation) -> dict[str, OnDisk]:
    """Return the state of the files of all certificates that this agent looks after, or has looked after."""
    config, server = situation.config, situation.server
    if config.common.certificate_dir is None:
        return {}
    known = {} if isinstance(server, Unknown) else server
    elsewhere = {one.identity for one in config.certificates if one.device_key}
    looked_for = dict.fromkeys([*config.wanted, *(known if situation.pull else ()), *situation.record])
    return {one: observe(config.common, situation.subject(one)) for one in looked_for if one not in elsewhere}


def _unclear(loaded: Loaded, before: ListedCertificates) -> str:
    """Return why something may be missing from a configuration; empty if nothing is."""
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
    """Return the other configurations that the record of `folder` knows, those that still use it first.

    Two with one folder are a mistake, but one that must not cost either of them a certificate.
    """
    ours, found = configurations.get(own, ListedCertificates()).certificates, []
    for name, listing in configurations.items():
        if name == own or _are_one(Path(name), Path(own)):
            continue
        state, still = _use_of(Path(name), listing.host, folder, environ)
        # What it has left behind is ours if we have listed it, too.
        listed = listing.certificates - (frozenset() if state is NeighbourState.PRESENT else ours - frozenset(still))
        found.append(Neighbour(path=name, state=state, listed=listed))
    return sorted(found, key=lambda one: one.state.value)


def _are_one(path: Path, own: Path) -> bool:
    with suppress(OSError):
        return path.samefile(own)
    return False


def _use_of(path: Path, host: str, folder: Path, environ: Mapping[str, str]) -> tuple[NeighbourState, Collection[str]]:
    """Return whether a configuration still uses the folder, and if not, what it lists now."""
    try:
        path.stat()
        config = load_client(path, environ).config
    except FileNotFoundError:
        # The files of other hosts and containers can't be seen from here.
        return (NeighbourState.GONE if host == this_host() else NeighbourState.PRESENT), ()
    except (OSError, ConfigInvalid):
        return NeighbourState.PRESENT, ()
    its = config.common.certificate_dir
    if its is not None and its.resolve() == folder.resolve():
        return NeighbourState.PRESENT, ()
    return NeighbourState.MOVED, config.wanted
