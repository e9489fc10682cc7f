"""The agent's subcommands, such as `status`, `renew` and `delete`. agent/cli/commands.py lists them all.

They ask for confirmation, and print coloured tables in a terminal, plain columns elsewhere, and JSON on request.
`agent/operations` does their work.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, redirect_stdout
from pathlib import Path
from shlex import quote

import httpx
import msgspec
from rich.console import Console
from rich.text import Text

from acme_manager.agent.cli.status import show_status
from acme_manager.agent.cli.tables import create_stdout_console, print_certificate_table, print_table_or_json
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.hooks.command import run_hook_command
from acme_manager.agent.operations.deletion import CertificateDeleter, CertificateDeletion, ListPossibleUses
from acme_manager.agent.operations.delivery import deliver_to_destinations
from acme_manager.agent.operations.dry_run import list_planned_changes
from acme_manager.agent.operations.hook_trial import plan_hook_trial
from acme_manager.agent.operations.renewal import renew_certificate, select_for_renewal
from acme_manager.agent.operations.selection import (
    KnownCertificates,
    connect_to_server,
    list_named_certificates,
    open_known_certificates,
    require_certificate_names,
)
from acme_manager.agent.operations.server_keys import install_server_keys, select_for_server_key
from acme_manager.agent.operations.status_rows import build_status_row
from acme_manager.agent.run.plan.model import FailedServerQuery
from acme_manager.agent.run.runner import COMMAND_FAILED, INCOMPLETE, OK, UNREACHABLE, AgentRunner
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.state.matching import certificate_identity
from acme_manager.common.errors import InputRejected, NotFound
from acme_manager.domain.acme_server.client_guides import (
    find_acme_client_guide,
    load_acme_client_guides,
    suggest_example_domain,
)
from acme_manager.domain.certificates.certificate import Certificate, stored_certificate_to_json

Names = Sequence[str]

_NOT_INSTALLED_YET = (
    "{} is not installed yet. A running agent service installs it within 30 seconds; "
    "without the service, run: acme-manager-client --client.once"
)
_PULL_ONLY_ADVICE = (
    "This host only fetches certificates (--client.pull-only): {} the certificate on its page in the web UI, or see "
    "'Install or request a certificate' in the agent's manual"
)


class ConfirmationMissing(InputRejected):
    """Revoking and deleting require a confirmation, which was not given."""


class AgentSubcommands(msgspec.Struct, frozen=True, kw_only=True):
    """The agent's subcommands, each a method of the same name that returns an exit code or raises AcmeManagerError."""

    runner: AgentRunner

    async def run(self, command: str, names: Names) -> int:
        """Run a subcommand other than `delete` or, without one, the action of `--import` or `--dry-run`."""
        if not command and self._flags.import_from:
            from acme_manager.agent.cli.import_command import run_import_command  # rarely used

            exit_code, text = await run_import_command(self.runner, Path(self._flags.import_from))
            print(text)
            return exit_code
        if not command:
            return await self.print_dry_run_plan()
        handler: Callable[[Names], Awaitable[int]] = getattr(self, command.replace("-", "_"))
        try:
            return await handler(names)
        except ServerRejectedRequest as error:
            if self._flags.pull_only and error.status == httpx.codes.FORBIDDEN and command in {"renew", "revoke"}:
                raise ServerRejectedRequest(f"{error}. {_PULL_ONLY_ADVICE.format(command)}", error.status) from None
            raise

    async def print_dry_run_plan(self) -> int:
        """Print the plan."""
        async with self.runner.prepare_run(cleanup=self._flags.cleanup_enabled, read_only=True) as prepared:
            server_error = (
                prepared.plan_input.server if isinstance(prepared.plan_input.server, FailedServerQuery) else None
            )
            if server_error and not self._flags.json:
                create_stdout_console().print(
                    Text(
                        f"a run would change nothing, because the server's list is unavailable: {server_error.reason}",
                        style="red",
                    )
                )
            steps = await list_planned_changes(prepared)
            print_table_or_json(steps, ("action", "certificate", "reason"), as_json=self._flags.json)
            return UNREACHABLE if server_error else OK

    async def status(self, names: Names) -> int:
        """Show the configured certificates, their state on the server, and their installed files."""
        return await show_status(self.runner, names)

    async def list(self, names: Names) -> int:
        """Show the server's certificates that this token may read."""
        async with connect_to_server(self.runner) as server_client:
            certificates = await list_named_certificates(server_client, names)
        now = self.runner.clock.now()
        print_certificate_table(
            [build_status_row(certificate_identity(certificate), certificate, now) for certificate in certificates],
            as_json=self._flags.json,
        )
        return OK

    async def get(self, names: Names) -> int:
        """Print certificates and chains as PEM. With --json, the output includes the key if the server created it."""
        async with connect_to_server(self.runner) as server_client:
            stored_certificates = [
                await server_client.fetch_certificate(certificate)
                for certificate in await list_named_certificates(server_client, require_certificate_names(names))
            ]
        if self._flags.json:
            print(json.dumps([stored_certificate_to_json(stored) for stored in stored_certificates], indent=2))
            return OK
        for stored in stored_certificates:
            chain = "" if stored.certificate.bundle else stored.ca_issuer
            print(
                "".join(part if part.endswith("\n") else f"{part}\n" for part in (stored.cert, chain) if part), end=""
            )
        return OK

    async def renew(self, names: Names) -> int:
        """Renew certificates now, including imported certificates that the server doesn't have yet."""
        problems = list[str]()
        async with open_known_certificates(self.runner, read_only=self._flags.dry_run) as known:
            with open_result_printer(as_json=self._flags.json) as print_result:
                for identity in select_for_renewal(known, names):
                    if self._flags.dry_run:
                        print_result(identity, "would be renewed", {})
                        continue
                    with Console(stderr=True).status(f"renewing {identity} …"):
                        result = await renew_certificate(self.runner, known, identity)
                    problems += result.problems
                    renewed = result.certificate
                    print_result(identity, "renewed", {"expires": renewed.expires, "serial": renewed.serial})
                    if result.awaits_installation:
                        print(_NOT_INSTALLED_YET.format(identity), file=sys.stderr)
        for problem in problems:
            print(problem, file=sys.stderr)
        return INCOMPLETE if problems else OK

    async def accept_server_key(self, names: Names) -> int:
        """Install the server's key for certificates whose key has been on this host."""
        async with open_known_certificates(self.runner, read_only=True) as known:
            identities = select_for_server_key(known, names)
        with open_result_printer(as_json=self._flags.json) as print_result:
            if self._flags.dry_run:
                for identity in identities:
                    print_result(identity, "would get the server's key", {})
                return OK
            outcome = await install_server_keys(self.runner, known, identities)
            for identity in identities:
                print_result(identity, "now gets the server's key", {})
        for problem in outcome.problems:
            print(problem, file=sys.stderr)
        return outcome.exit_code

    async def deliver(self, names: Names) -> int:
        """Deliver certificates to these destinations now, ignoring any backoff; with --dry-run, only preview."""
        result = await deliver_to_destinations(self.runner, names)
        rows = [
            {
                "destination": status.destination.name,
                "certificate": status.configured.identity,
                "result": status.status_text,
            }
            for status in result.statuses
        ]
        if rows or self._flags.json:
            print_table_or_json(rows, ("destination", "certificate", "result"), as_json=self._flags.json)
        return OK if result.is_complete else INCOMPLETE

    async def run_hooks(self, names: Names) -> int:
        """Run `post_cmd_run` for these installed certificates, or for all, without recording the result."""
        trial = await plan_hook_trial(self.runner, names)
        exit_code = OK
        with open_result_printer(as_json=self._flags.json) as print_result:
            for identity, reason in trial.skip_reasons.items():
                print_result(identity, "skipped", {"because": reason})
            for command, changed_identities in trial.identities_by_command.items():
                outcome = "hook would run"
                details = {"command": command.label}
                if not self._flags.dry_run:
                    outcome = "hook succeeded"
                    error = await run_hook_command(command, changed_identities, self.runner.environ)
                    if error:
                        outcome = "hook failed"
                        details = {"error": error}
                        exit_code = COMMAND_FAILED
                for identity in changed_identities:
                    print_result(identity, outcome, details)
        return exit_code

    async def report(self, names: Names) -> int:
        """Send the certificates in files to the server, or act as certspotter's hook."""
        from acme_manager.agent.cli.report_command import (
            run_report_command,  # other commands don't need its imports
        )

        return await run_report_command(self.runner, names)

    async def eab(self, names: Names) -> int:
        """Print this token's EAB credentials, or the setup instructions for the named ACME clients."""
        guides = [find_acme_client_guide(name) for name in names]
        client_names = ", ".join(quote(client.name) for client in load_acme_client_guides())
        if None in guides:
            raise NotFound(
                f"no instructions are available for the ACME client '{names[guides.index(None)]}'; choose one of: "
                f"{client_names}"
            )
        async with connect_to_server(self.runner) as server_client:
            credentials = await server_client.fetch_eab_credentials()
        values = {"directory": credentials.directory, "kid": credentials.kid, "hmac_key": credentials.hmac_key}
        if self._flags.json:
            print(json.dumps(values, indent=2))
            return OK
        name = suggest_example_domain(credentials.domains)
        steps = [step for guide in guides if guide for step in guide.fill_placeholders(**values, name=name).steps]
        for step in steps:
            print(f"# {step.where}\n{step.text}\n" if step.where else f"{step.text}\n")
        if not names:
            print(
                f"Directory  {credentials.directory}\nKey ID     {credentials.kid}\nHMAC key   {credentials.hmac_key}\n"
            )
            print(
                "`acme-manager-client eab certbot` prints the commands for certbot. Instructions are also available "
                "for:"
            )
            print(client_names.removeprefix("certbot, "))
        return OK

    async def revoke(self, names: Names) -> int:
        """Revoke certificates and delete them on the server."""
        async with open_known_certificates(self.runner, read_only=True) as known:
            certificates = known.select_for_revocation(names)
            with open_result_printer(as_json=self._flags.json) as print_result:
                for certificate in certificates:
                    identity = certificate_identity(certificate)
                    await _print_other_hosts_using(known, certificate)
                    if self._flags.dry_run:
                        print_result(identity, "would be revoked and deleted", {})
                        continue
                    self._require_confirmation("revoke and delete", identity)
                    await known.server_client.delete_certificate(certificate, revoke=True)
                    print_result(identity, "revoked and deleted", {})
        return OK

    async def delete(self, names: Names, list_uses: ListPossibleUses) -> int:
        """Delete certificates on the server and their files on this host, even if they are still configured."""
        async with open_known_certificates(self.runner, read_only=self._flags.dry_run) as known:
            deleter = CertificateDeleter(self.runner, known)
            deletions = deleter.select(names)
            with open_result_printer(as_json=self._flags.json) as print_result:
                problems = [
                    await self._confirm_and_delete(known, deletion, list_uses, print_result) for deletion in deletions
                ]
            hooks_exit_code = await deleter.run_hooks()
        return INCOMPLETE if any(problems) else hooks_exit_code

    async def _confirm_and_delete(
        self,
        known: KnownCertificates,
        deletion: CertificateDeletion,
        list_uses: ListPossibleUses,
        print_result: PrintResult,
    ) -> str:
        """Delete one certificate after confirmation, and return the error; empty on success."""
        identity = deletion.identity
        deletion.require_permission()
        problem = await deletion.explain_files_in_use(list_uses)
        if problem:
            print(problem)
            return problem
        if deletion.server_certificate is not None:
            await _print_other_hosts_using(known, deletion.server_certificate)
        if deletion.removes_entry:
            await deletion.remove_entry(dry_run=True)  # fail before anything is deleted
        revoke = await deletion.decide_revocation()
        outcome = "revoked and deleted" if revoke else "deleted"
        if self._flags.dry_run:
            if deletion.removes_entry:
                print(f"The entry of {identity} would be removed from {Path(self._flags.config_path)}")
            print_result(identity, f"would be {outcome}", {})
            for path in await deletion.list_files_to_remove():
                print(f"  {path}")
            return ""
        self._require_confirmation("revoke and delete" if revoke else "delete", identity)
        problem = await deletion.delete(revoke=revoke)
        if problem:
            return problem
        print_result(identity, outcome, {})
        await _print_remaining_files(deletion)
        await self._finish_deletion(deletion)
        return ""

    async def _finish_deletion(self, deletion: CertificateDeletion) -> None:
        """Remove the entry and the access of a deleted certificate where that applies, and print the results."""
        if deletion.removes_entry:
            await deletion.remove_entry(dry_run=False)
            path = Path(self._flags.config_path)
            print(f"Removed the entry from {path}. The agent's next run updates the host's status")
        for notice in (await deletion.release_access(), deletion.describe_remaining_entry()):
            if notice:
                print(notice)

    def _require_confirmation(self, action: str, identity: str) -> None:
        if self._flags.yes:
            return
        if not sys.stdin.isatty():
            raise ConfirmationMissing(f"to {action} {identity} without a terminal, add --yes")
        prompt = f"{action.capitalize()} {identity}? To confirm, type {identity}: "
        if input(prompt).strip() != identity:
            raise ConfirmationMissing(f"cancelled: {identity} was not changed")

    @property
    def _flags(self) -> AgentFlags:
        return self.runner.flags


async def _print_remaining_files(deletion: CertificateDeletion) -> None:
    """Print a note about each file of a deleted certificate that stays on this host."""
    for path in await deletion.list_retained_keys():
        print(f"A private key is retained for a restore. If nothing needs the key, delete {path}", file=sys.stderr)
    for path in deletion.list_remaining_files():
        print(
            f"{path} was not deleted, because this agent did not install it. Remove the file manually if "
            "nothing uses it"
        )


async def _print_other_hosts_using(known: KnownCertificates, certificate: Certificate) -> None:
    """Print which other hosts are about to lose a certificate."""
    other_hosts = await known.list_other_hosts_with(certificate)
    if other_hosts:
        print(f"{certificate_identity(certificate)} is also used on these hosts: {', '.join(other_hosts)}")


PrintResult = Callable[[str, str, Mapping[str, str]], None]  # takes an identity, the action taken, and details


@contextmanager
def open_result_printer(*, as_json: bool) -> Iterator[PrintResult]:
    """Yield a function that prints a subcommand's result, one line per certificate.

    With `as_json`, the results are printed as one document when the block ends, even if it fails, and all other output
    goes to stderr.
    """
    json_results: list[Mapping[str, str]] = []

    def print_result(certificate: str, result: str, details: Mapping[str, str]) -> None:
        if as_json:
            json_results.append({"certificate": certificate, "result": result, **details})
        else:
            line = f"{certificate} {result}"
            if details:
                line += ": " + ", ".join(f"{name} {value}" for name, value in details.items())
            print(line)

    try:
        with redirect_stdout(sys.stderr) if as_json else nullcontext():
            yield print_result
    finally:
        if as_json:
            print(json.dumps(json_results, indent=2))
