"""`acme-manager-client report`: sends certificates from files, nmap scans and certspotter to the server."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.agent.discovery.ct_logs import has_certspotter_event, run_certspotter_hook
from acme_manager.agent.discovery.files_and_nmap import OpenServerClient, report_certificate_files
from acme_manager.agent.run.runner import AgentRunner
from acme_manager.common.errors import InvalidRequest, NotFound


async def run_report_command(runner: AgentRunner, connect: OpenServerClient, paths: Sequence[str]) -> int:
    """Report the certificates in files and folders, or act as certspotter's hook. Returns the exit code."""
    if paths:
        return await report_certificate_files(runner, connect, paths)
    if not has_certspotter_event(runner.environ) and "CERTSPOTTER_STATE_DIR" not in runner.environ:
        raise NotFound("specify files or directories with certificates, or the output of `nmap --script ssl-cert -oX`")
    if runner.flags.dry_run:
        raise InvalidRequest("--dry-run can't preview certspotter's events: specify files, or remove --dry-run")
    return await run_certspotter_hook(runner, connect)
