"""`acme-manager-client --import`: imports the certificates of another ACME client, and describes the result."""

from __future__ import annotations

from pathlib import Path

from acme_manager.agent.flags import PASSWORD_HINT
from acme_manager.agent.operations.adopt import ISSUER_PLACEHOLDER, import_from_folder
from acme_manager.agent.run.plan.model import FailedServerQuery
from acme_manager.agent.run.runner import INVALID, OK, UNREACHABLE, AgentRunner
from acme_manager.domain.text.name_lists import format_truncated_name_list


async def run_import_command(runner: AgentRunner, folder: Path) -> tuple[int, str]:
    """Import from a folder, and return the exit code and the text to print. Raises ImportRefused and ConfigInvalid."""
    if runner.flags.pull_only:
        return INVALID, (
            "--import can't be used with --client.pull-only, because the agent would never renew the imported "
            "certificates. Request the certificates on the server instead"
        )
    password = runner.flags.read_password()
    outcome = await import_from_folder(runner, folder, password)
    if isinstance(outcome, FailedServerQuery):
        return UNREACHABLE, (
            f"nothing was imported, because the server's certificates could not be fetched: {outcome.reason}"
        )
    scan = outcome.scan
    lines = [f"skipped, can't be read: {error}" for error in scan.errors]
    lines += map(str, outcome.results)
    if outcome.suggested_entries:
        choices = format_truncated_name_list(outcome.issuers) or "see the server's Issuers page"
        lines += [
            "These certificates are not configured yet. Add the entries below to the 'certificate' list in "
            f"{runner.flags.config_path}, replace {ISSUER_PLACEHOLDER} with an issuer ({choices}), and run "
            "--import again:",
            outcome.suggested_entries,
        ]
    elif not scan.by_names:
        lines.append(f"no certificate with its private key was found in {folder}")
    if scan.needs_password and not password:
        lines.append(PASSWORD_HINT)
    return OK if scan.by_names else INVALID, "\n".join(lines)
