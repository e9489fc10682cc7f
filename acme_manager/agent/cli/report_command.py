"""`acme-manager-client report`: sends certificates from files, nmap scans and certspotter to the server."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial

import trio

from acme_manager.agent.discovery.ct_logs import CertspotterHook, has_certspotter_event
from acme_manager.agent.discovery.files_and_nmap import collect_certificates
from acme_manager.agent.flags import PASSWORD_HINT
from acme_manager.agent.operations.selection import connect_to_server
from acme_manager.agent.run.runner import INCOMPLETE, OK, AgentRunner
from acme_manager.common.errors import InvalidRequest, NotFound


async def run_report_command(runner: AgentRunner, paths: Sequence[str]) -> int:
    """Report the certificates in files and folders, or act as certspotter's hook. Returns the exit code."""
    if paths:
        return await _report_certificate_files(runner, paths)
    if not has_certspotter_event(runner.environ) and "CERTSPOTTER_STATE_DIR" not in runner.environ:
        raise NotFound("specify files or directories with certificates, or the output of `nmap --script ssl-cert -oX`")
    if runner.flags.dry_run:
        raise InvalidRequest("--dry-run can't preview certspotter's events: specify files, or remove --dry-run")
    hook = CertspotterHook(
        connect=partial(connect_to_server, runner), on_reported=_print_reported, on_problem=_print_problem
    )
    await hook.handle_event(runner.environ, runner.clock.now())
    return OK


async def _report_certificate_files(runner: AgentRunner, paths: Sequence[str]) -> int:
    """Report the certificates in files, folders and nmap scans. Returns the exit code."""
    password = runner.flags.read_password()
    collected = await trio.to_thread.run_sync(collect_certificates, paths, runner.clock.now(), password)
    async with connect_to_server(runner) as server_client:
        for source, entries in collected.entries_by_source.items():
            if runner.flags.dry_run:
                print(f"{len(entries)} certificate(s) would be reported to the server, source: {source}")
                print(*(f"  {entry['place'] or entry['file']}" for entry in entries.values()), sep="\n")
                continue
            await server_client.report_discovered_certificates({"by": source, "found": list(entries.values())})
            _print_reported(len(entries), source)
    for message in (*collected.errors, *collected.skipped):
        _print_problem(message)
    if collected.needs_password and not password:
        _print_problem(PASSWORD_HINT)
    if collected.errors or (collected.skipped and not collected.entries_by_source):
        return INCOMPLETE
    return OK


def _print_reported(count: int, source: str) -> None:
    print(f"{count} certificate(s) reported to the server, source: {source}")


def _print_problem(message: str) -> None:
    print(message, file=sys.stderr)
