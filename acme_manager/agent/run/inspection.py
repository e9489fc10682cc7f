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

from acme_manager.agent.config_file.load import LoadedAgentConfig, load_agent_config
from acme_manager.agent.config_file.warnings import find_stale_container_mounts
from acme_manager.agent.context import RunContext
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.host.service_config import SEARCH_TIMED_OUT, find_config_file_referencing
from acme_manager.agent.monitoring.optional_work import OptionalTask, isolate_optional_task
from acme_manager.agent.run.apply.hooks import explain_unusable_rollback_target
from acme_manager.agent.run.installed_files import inspect_certificate_files
from acme_manager.agent.run.plan.model import (
    CertificatePlanInput,
    FailedServerQuery,
    InstalledFilesState,
    OtherAgentConfig,
    OtherConfigStatus,
    PlanInput,
)
from acme_manager.agent.run.plan.planner import draft_steps
from acme_manager.agent.run.plan.safety_checks import (
    abandons_files,
    may_affect_other_hosts,
    would_reinstall_rolled_back_version,
)
from acme_manager.agent.server.client import list_other_hosts_using_certificate
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.state.model import ConfigListing
from acme_manager.agent.verification.probe import verify_served_certificate
from acme_manager.agent.verification.verifier import CHECK_TIMEOUT_SECONDS, DeploymentVerifier
from acme_manager.common.errors import ConfigInvalid
from acme_manager.common.tls_probe.target import parse_probe_target


def add_local_host_state(
    plan_input: PlanInput,
    loaded: LoadedAgentConfig,
    own_config_path: str,
    config_listings: Mapping[str, ConfigListing],
    environ: Mapping[str, str],
    *,
    unchanged: Mapping[str, CertificatePlanInput],
) -> PlanInput:
    """Return the plan input with the state of this host's files, and of other configurations in the same folder."""
    own_listing = config_listings.get(own_config_path, ConfigListing())
    folder = plan_input.config.common.certificate_dir
    return replace(
        plan_input,
        disk=inspect_installed_files(plan_input, unchanged),
        config_doubt=_explain_why_config_may_be_incomplete(loaded, own_listing),
        may_lack_entries=loaded.may_lack_entries,
        previously_configured=own_listing.certificates,
        stale_mount_reasons=find_stale_container_mounts(folder) if folder is not None else {},
        other_configs=_find_other_configs(own_config_path, folder, config_listings, environ)
        if folder is not None
        else (),
    )


async def add_safety_checks(plan_input: PlanInput, context: RunContext, verifier: DeploymentVerifier) -> PlanInput:
    """Return the plan input with the facts that may rule out drafted steps: other hosts, rollbacks, files in use.

    Only the affected certificates are checked, each with one request or search.
    """
    other_hosts = dict[str, Mapping[str, str] | FailedServerQuery]()
    unusable_reasons = dict[str, str]()
    steps = draft_steps(plan_input)
    for step in steps:
        if step.server_certificate is not None and may_affect_other_hosts(step):
            try:
                other_hosts[step.identity] = await list_other_hosts_using_certificate(
                    context.server_client, step.server_certificate
                )
            except (ServerUnavailable, ServerRejectedRequest) as error:
                other_hosts[step.identity] = FailedServerQuery(str(error))
        if would_reinstall_rolled_back_version(plan_input, step):
            installed = (
                await trio.to_thread.run_sync(context.certificate_files(step.identity).read_installed)
            ).certificate
            unusable_reasons[step.identity] = await explain_unusable_rollback_target(
                installed, plan_input.record[step.identity], context
            )
    to_delete = [step.identity for step in steps if abandons_files(step)]
    common = plan_input.config.common
    in_use = dict(await verifier.find_reasons_to_keep_certificates(plan_input.config, to_delete, context.server_time))
    with_files = to_delete if common.certificate_dir else []
    for identity in with_files:
        location = await trio.to_thread.run_sync(
            find_config_file_referencing, get_certificate_paths(common, identity).list_public_paths()
        )
        if location:
            in_use[identity] = _describe_config_reference(location)
    for identity in to_delete:
        with isolate_optional_task(OptionalTask.VERIFICATION, context.metrics, CHECK_TIMEOUT_SECONDS) as outcome:
            destination = await _find_destination_still_serving(identity, context)
            if destination:
                in_use[identity] = (
                    f"the destination {destination} still serves it: deliver another certificate there, or remove the "
                    "destination from 'destinations'"
                )
        if outcome.failure:
            in_use[identity] = f"a destination may still use the certificate ({outcome.failure})"
    return replace(plan_input, other_hosts=other_hosts, rollback_unusable_reasons=unusable_reasons, in_use=in_use)


def _describe_config_reference(location: str) -> str:
    if location == SEARCH_TIMED_OUT:
        return f"{SEARCH_TIMED_OUT}: the next run searches again"
    return (
        f"{location} still refers to its files: configure that service to use another certificate, or restore the "
        "certificate's entry in the agent's configuration"
    )


async def _find_destination_still_serving(identity: str, context: RunContext) -> str:
    """Return the name of a destination that got this certificate from the agent and still serves it, or empty."""
    state = context.state
    common = context.common
    for destination in context.config.destinations.values():
        if destination.check and state.get_destination_delivery(destination.name, identity).received_digest:
            with suppress(OSError, ValueError):
                installed = await trio.to_thread.run_sync(get_certificate_paths(common, identity).certificate.read_text)
                name = state.certificates[identity].domain
                if (
                    await verify_served_certificate(
                        parse_probe_target(destination.check),
                        installed,
                        name=name,
                        retry_timeout=0,
                        now=context.server_time,
                    )
                ).ok:
                    return destination.name
    return ""


def absolute_config_path(flags: AgentFlags) -> str:
    """Return the configuration's key in the state file: its absolute path.

    Links may change, so they are not resolved.
    """
    return os.path.abspath(flags.config_path)  # noqa: PTH100


def inspect_installed_files(
    plan_input: PlanInput, unchanged: Mapping[str, CertificatePlanInput]
) -> dict[str, InstalledFilesState]:
    """Return the state of the files of all certificates that this agent manages, or has managed.

    `unchanged` has the certificates that the same command has just inspected, and has left alone. Such a result counts
    unless the certificate has changed in the configuration, in the state file or on the server.
    """
    config = plan_input.config
    if config.common.certificate_dir is None:
        return {}
    on_devices = {configured.identity for configured in config.certificates if configured.device_key}
    states = {}
    for identity in dict.fromkeys([*plan_input.wanted_identities, *plan_input.record]):
        if identity in on_devices:
            continue
        subject = plan_input.for_certificate(identity)
        earlier = unchanged.get(identity)
        if earlier and _list_inspection_inputs(earlier) == _list_inspection_inputs(subject):
            states[identity] = earlier.disk
        else:
            states[identity] = inspect_certificate_files(config.common, subject)
    return states


def _list_inspection_inputs(subject: CertificatePlanInput) -> tuple[object, ...]:
    return subject.configured, subject.entry, subject.server_certificate


def _explain_why_config_may_be_incomplete(loaded: LoadedAgentConfig, previous_listing: ConfigListing) -> str:
    """Return why entries may be missing from a configuration; empty if it appears complete."""
    if loaded.load_error:
        return "the configuration file is invalid"
    if previous_listing.ended and not loaded.ended:
        return "the configuration file may be truncated: its last line no longer ends with a line break"
    return ""


def _find_other_configs(
    own_config_path: str, folder: Path, config_listings: Mapping[str, ConfigListing], environ: Mapping[str, str]
) -> list[OtherAgentConfig]:
    """Return the other configurations in the state file of `folder`, starting with those that still use the folder.

    Two configurations with one folder are a mistake, but neither may lose a certificate because of it.
    """
    own_identities = config_listings.get(own_config_path, ConfigListing()).certificates
    other_configs = []
    for path, listing in config_listings.items():
        if path == own_config_path or _is_same_file(Path(path), Path(own_config_path)):
            continue
        state, still_configured = _determine_other_config_status(Path(path), listing.host, folder, environ)
        identities = listing.certificates
        if state is not OtherConfigStatus.PRESENT:
            # A certificate that the other configuration has left behind belongs to this one, if this one lists it too.
            identities = identities - (own_identities - frozenset(still_configured))
        other_configs.append(OtherAgentConfig(path=path, state=state, identities=identities))
    return sorted(other_configs, key=lambda other_config: other_config.state.value)


def _is_same_file(path: Path, other_path: Path) -> bool:
    with suppress(OSError):
        return path.samefile(other_path)
    return False


def _determine_other_config_status(
    path: Path, host: str, folder: Path, environ: Mapping[str, str]
) -> tuple[OtherConfigStatus, Collection[str]]:
    """Return whether a configuration still uses the folder and, if it has moved, the identities that it lists now."""
    try:
        path.stat()
        config = load_agent_config(path, environ).config
    except FileNotFoundError:
        # The files of other hosts and containers can't be seen from here.
        return (OtherConfigStatus.GONE if host == get_reported_host_name() else OtherConfigStatus.PRESENT), ()
    except (OSError, ConfigInvalid):
        return OtherConfigStatus.PRESENT, ()
    other_folder = config.common.certificate_dir
    if other_folder is not None and other_folder.resolve() == folder.resolve():
        return OtherConfigStatus.PRESENT, ()
    return OtherConfigStatus.MOVED, config.certificates_by_identity
