"""`acme-manager-client service list`: shows the services and destinations from this host's files, without a server."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Literal

import msgspec
import trio

from acme_manager.agent.config.model import AgentConfig, Destination, TrustExport
from acme_manager.agent.config.services import LocalService
from acme_manager.agent.config_file.outdated_hooks import describe_outdated_hook
from acme_manager.agent.files.export_folder import TRUST_FILE_NAMES, list_export_file_names
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.service_lookup import find_service, index_services
from acme_manager.agent.setup.targets.remote.existing import (
    derive_remote_target,
    list_delivered_entries,
    read_destination_answers,
)
from acme_manager.agent.state.model import AgentState
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.agent.verification.last_check import LastCheck, read_last_checks
from acme_manager.domain.times import format_unix_seconds


class _ListedService(msgspec.Struct, frozen=True, kw_only=True):
    """One service or destination, as the command prints it. Contains no secret answer."""

    name: str
    kind: Literal["service", "destination"]
    certificates: Sequence[str]
    files: Sequence[str] = ()
    owner: str = ""
    answers: dict[str, str] = {}  # a destination's target, address, paths and other answers
    reload_command: str
    check: Sequence[str]
    last_check: str
    checked_at: str = ""
    detail: str = ""


def list_services(places: AgentInstallation, names: Sequence[str], *, as_json: bool) -> int:
    """Print the named services and destinations, or all of them. Raises AcmeManagerError and OSError."""
    config = places.load_config(pull_only=False)
    selected = [find_service(config, name) for name in names]
    state = trio.run(partial(open_state_file, config.common, read_only=True)).state
    last_checks = read_last_checks(config)
    rows = []
    warnings = []
    for name, service in index_services(config).items():
        if names and service not in selected:
            continue
        if isinstance(service, LocalService):
            rows.append(_describe_local_service(service, config, last_checks[service.key]))
            warnings.append(describe_outdated_hook(service))
        elif isinstance(service, TrustExport):
            rows.append(_describe_trust_export(name, service, last_checks[service.key]))
        else:
            rows.append(_describe_destination(name, service, config, state))
    if as_json:
        print(json.dumps(msgspec.to_builtins(rows), indent=2), flush=True)
    else:
        print("\n\n".join(map(_format_row, rows)) or "This host has no services or destinations.", flush=True)
    sys.stderr.writelines(f"warning: {warning}\n" for warning in warnings if warning)
    return 0


def _describe_local_service(service: LocalService, config: AgentConfig, last_check: LastCheck) -> _ListedService:
    files = []
    if service.export:
        files = [service.export.folder / name for name in list_export_file_names(service.export)]
    elif config.common.certificate_dir:
        files = list(filter(Path.exists, get_certificate_paths(config.common, service.identity).list_public_paths()))
    owner = service.settings.owner or (_read_owner(files[0]) if files else "")
    return _ListedService(
        name=service.name,
        kind="service",
        certificates=[service.identity],
        files=list(map(str, files)),
        owner=f"{owner}:{service.settings.group}".removesuffix(":"),
        reload_command=service.hook or ("" if service.export else config.common.post_cmd_run),
        check=service.checks,
        last_check=last_check.status,
        checked_at=format_unix_seconds(last_check.checked_at) if last_check.checked_at else "",
        detail=last_check.detail,
    )


def _describe_trust_export(name: str, export: TrustExport, last_check: LastCheck) -> _ListedService:
    return _ListedService(
        name=name,
        kind="service",
        certificates=(),
        files=[str(export.folder / file_name) for file_name in TRUST_FILE_NAMES],
        answers={"target": export.target, "issuer": export.issuer},
        reload_command=export.post_cmd_run,
        check=(),
        last_check=last_check.status,
        checked_at=format_unix_seconds(last_check.checked_at) if last_check.checked_at else "",
        detail=last_check.detail,
    )


def _read_owner(file: Path) -> str:
    try:
        return file.owner()
    except KeyError:  # a container's user
        return str(file.stat().st_uid)
    except OSError:
        return ""


def _describe_destination(
    name: str, destination: Destination, config: AgentConfig, state: AgentState
) -> _ListedService:
    target = derive_remote_target(destination)
    answers = read_destination_answers(destination, target)
    omitted = {"name", "check", "command", *(question.name for question in target.questions if question.secret)}
    shown = {question: answer for question, answer in answers.items() if answer and question not in omitted}
    identities = [entry.identity for entry in list_delivered_entries(config, destination.name)]
    deliveries = [state.get_destination_delivery(destination.name, identity) for identity in identities]
    return _ListedService(
        name=name,
        kind="destination",
        certificates=identities,
        answers={"target": target.id if target.env else destination.program, **shown},
        reload_command=answers.get("command", ""),
        check=destination.check.split(),
        last_check="; ".join(
            "read back" if delivery.verified and not destination.check else delivery.status_text
            for delivery in deliveries
        ),
    )


def _format_row(row: _ListedService) -> str:
    command = {"reload-command": row.reload_command or "none"}
    if row.kind == "destination":
        command = {"command": row.reload_command}
    fields = {
        "certificate": ", ".join(row.certificates) or "none",
        "files": "\n".join(row.files),
        "owner": row.owner,
        **row.answers,
        **command,
        "check": " ".join(row.check) or "none",
        "last check": f"{row.last_check} ({row.checked_at})" if row.checked_at else row.last_check,
        "detail": row.detail,
    }
    width = max(map(len, fields))
    lines = [f"{row.name} ({row.kind})"]
    for label, text in fields.items():
        for index, line in enumerate(text.splitlines()):
            lines.append(f"  {'' if index else label:<{width}}  {line}")
    return "\n".join(lines)
