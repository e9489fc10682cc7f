"""Reads what the last run has found for each service, without a server or a probe."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import attrs

from acme_manager.agent.config.model import AgentConfig, TrustExport
from acme_manager.agent.config.services import list_local_services
from acme_manager.agent.files.export_folder import TRUST_FILE_NAMES
from acme_manager.agent.files.layout import STATE_FILE_NAME
from acme_manager.agent.hooks.reload_advice import describe_failed_trust_reload
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.state.model import AgentState, parse_state_file
from acme_manager.agent.verification.evidence import NO_EVIDENCE
from acme_manager.agent.verification.evidence_store import EvidenceStore
from acme_manager.agent.verification.results import ServiceStatus


@attrs.frozen(kw_only=True)
class LastCheck:
    """A service's status after the last run."""

    status: str = ServiceStatus.NOT_VERIFIED
    detail: str = ""
    checked_at: float = 0.0  # in Unix seconds; 0: never


def read_last_checks(config: AgentConfig) -> Mapping[str, LastCheck]:
    """Return the last check of every service, by its key. Blocks. Raises OSError."""
    state = AgentState()
    folder = config.common.certificate_dir
    if folder is not None:
        with suppress(FileNotFoundError, ValueError):  # the next run reports a damaged file
            state = parse_state_file((folder / STATE_FILE_NAME).read_text(), get_reported_host_name())
    evidence = EvidenceStore().load(config.common)
    last_checks = {}
    for service in list_local_services(config):
        deployment = state.deployments.get(service.key)
        known = evidence.get(service.identity, NO_EVIDENCE).services.get(service.key)
        if deployment and deployment.has_failed:
            last_check = LastCheck(status=ServiceStatus.RELOAD_FAILED, detail=deployment.error, checked_at=state.ran_at)
        elif known:
            last_check = LastCheck(status=known.status, detail=known.detail, checked_at=state.ran_at)
        else:
            last_check = LastCheck()
        last_checks[service.key] = last_check
    return last_checks | {export.key: _check_trust_export(export, state) for export in config.trust_exports}


def _check_trust_export(export: TrustExport, state: AgentState) -> LastCheck:
    deployment = state.deployments.get(export.key)
    if deployment and deployment.has_failed:
        detail = describe_failed_trust_reload(export, deployment.error)
        return LastCheck(status=ServiceStatus.RELOAD_FAILED, detail=detail, checked_at=state.ran_at)
    problems = [problem for problem in state.problems if problem.startswith(f"{export.identity}: ")]
    has_files = all((export.folder / name).is_file() for name in TRUST_FILE_NAMES)
    is_pending = deployment is not None and bool(deployment.pending_hooks)
    has_own_problem = any(f" {export.key} " in problem for problem in problems)
    status = ServiceStatus.OUTDATED if has_own_problem or is_pending or not has_files else ServiceStatus.INSTALLED
    return LastCheck(status=status, detail="\n".join(problems), checked_at=state.ran_at)
