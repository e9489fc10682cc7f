"""The agent's subcommands, such as `status`, `renew` and `delete`. agent/cli/commands.py lists them all.

They print coloured tables in a terminal, plain columns elsewhere, and JSON on request.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext, redirect_stdout
from functools import partial
from pathlib import Path
from shlex import quote
from typing import TypeVar

import attrs
import httpx
import msgspec
import trio
from msgspec.structs import replace
from rich.console import Console
from rich.text import Text

from acme_manager.agent.cli.status import show_status
from acme_manager.agent.cli.tables import (
    build_status_row,
    create_stdout_console,
    print_certificate_table,
    print_table_or_json,
)
from acme_manager.agent.config.model import AgentConfig, CommonSection, ConfiguredCertificate
from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.agent.config_file.removal import remove_config_entry
from acme_manager.agent.context import RunContext
from acme_manager.agent.files.export_folder import list_export_file_names
from acme_manager.agent.files.install import list_files_to_remove
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.files.retained_keys import list_retained_key_files
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.hooks.command import run_hook_command
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.operations.access_release import HostAccess
from acme_manager.agent.operations.dry_run import list_planned_changes
from acme_manager.agent.operations.hook_trial import plan_hook_trial
from acme_manager.agent.run.apply.executor import PlanExecutor
from acme_manager.agent.run.apply.hooks import HookRunner
from acme_manager.agent.run.plan.deletions import format_retirement_advice
from acme_manager.agent.run.plan.model import FailedServerQuery, PlannedStep, StepAction
from acme_manager.agent.run.runner import COMMAND_FAILED, INCOMPLETE, OK, UNREACHABLE, AgentRunner
from acme_manager.agent.server.client import ServerClient, build_request_from_config
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.state.matching import (
    certificate_identity,
    complete_install_entries,
    find_read_only_identities,
    match_server_certificates,
)
from acme_manager.agent.state.model import CertificateStateEntry
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.common.errors import AcmeManagerError, InputRejected, NotFound
from acme_manager.domain.acme_server.client_guides import (
    find_acme_client_guide,
    load_acme_client_guides,
    suggest_example_domain,
)
from acme_manager.domain.certificates.certificate import Certificate, stored_certificate_to_json
from acme_manager.domain.certificates.names import clean_pasted_name, parse_san_leniently

Names = Sequence[str]
ListPossibleUses = Callable[[Collection[Path]], Sequence[str]]
"""Returns a line for each reader of some files, or for the reason why the readers are unknown. Blocks."""
CertificateT = TypeVar("CertificateT", bound=Certificate | CertificateStateEntry)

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
            from acme_manager.agent.operations.adopt import run_import_command  # rarely used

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
            steps = list_planned_changes(prepared)
            print_table_or_json(steps, ("action", "certificate", "reason"), as_json=self._flags.json)
            return UNREACHABLE if server_error else OK

    async def status(self, names: Names) -> int:
        """Show the configured certificates, their state on the server, and their installed files."""
        return await show_status(self.runner, names)

    async def list(self, names: Names) -> int:
        """Show the server's certificates that this token may read."""
        async with self._open_server_client() as server_client:
            certificates = await self._fetch_named_certificates(server_client, names)
        now = self.runner.clock.now()
        print_certificate_table(
            [build_status_row(certificate_identity(certificate), certificate, now) for certificate in certificates],
            as_json=self._flags.json,
        )
        return OK

    async def get(self, names: Names) -> int:
        """Print certificates and chains as PEM. With --json, the output includes the key if the server created it."""
        async with self._open_server_client() as server_client:
            stored_certificates = [
                await server_client.fetch_certificate(certificate)
                for certificate in await self._fetch_named_certificates(
                    server_client, _require_certificate_names(names)
                )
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
        config = self._load_config_or_default()
        problems = list[str]()
        entries = (await open_state_file(config.common, read_only=self._flags.dry_run)).entries
        async with self._open_server_client() as server_client:
            on_server = match_server_certificates(config, entries, await server_client.list_certificates())
            imported = {
                identity: entry
                for identity, entry in entries.items()
                if entry.imported and identity in config.certificates_by_identity
            }
            renewable: dict[str, Certificate | CertificateStateEntry] = {**imported, **on_server}
            with open_result_printer(as_json=self._flags.json) as print_result:
                selected = _select_certificates_by_name(renewable, _require_certificate_names(names))
                _refuse_installed_certificates("renew", selected, config, on_server)
                for identity, certificate in selected.items():
                    if self._flags.dry_run:
                        print_result(identity, "would be renewed", {})
                        continue
                    with Console(stderr=True).status(f"renewing {identity} …"):
                        if identity in on_server:
                            renewed = (await server_client.renew_certificate(certificate)).certificate
                        else:
                            renewed, renewal_problems = await renew_imported_certificate(self.runner, identity)
                            problems += renewal_problems
                    print_result(identity, "renewed", {"expires": renewed.expires, "serial": renewed.serial})
                    if identity in on_server and (identity in entries or identity in config.certificates_by_identity):
                        print(_NOT_INSTALLED_YET.format(identity), file=sys.stderr)
        for problem in problems:
            print(problem, file=sys.stderr)
        return INCOMPLETE if problems else OK

    async def deliver(self, names: Names) -> int:
        """Deliver certificates to these destinations now, ignoring any backoff; with --dry-run, only preview."""
        config = self._load_config_or_default()
        unknown_names = [name for name in names if name not in config.destinations]
        if unknown_names:
            raise NotFound(
                f"{self._flags.config_path} has no destination '{unknown_names[0]}': use a name from its "
                "'destinations' section"
            )
        if not names:
            raise NotFound(f"specify a destination: {', '.join(config.destinations) or 'none is configured'}")
        state_file = await open_state_file(config.common, read_only=self._flags.dry_run)
        config = complete_install_entries(config, state_file.entries, {})
        async with self._open_server_client() as server_client:
            context = RunContext(config, server_client, state_file, self.runner.metrics, self.runner.clock, forced=True)
            delivery_pass = self.runner.create_delivery_pass(context, names)
            statuses = await (
                delivery_pass.preview_all_deliveries()
                if self._flags.dry_run
                else delivery_pass.deliver_and_verify_all()
            )
        if not (statuses or delivery_pass.errors):
            raise NotFound(
                f"no installed certificate uses the destination '{names[0]}': add that name to a certificate's "
                f"'destinations' in {self._flags.config_path}, then let the agent run once to install the certificate"
            )
        rows = [
            {
                "destination": status.destination.name,
                "certificate": status.configured.identity,
                "result": status.status_text,
            }
            for status in statuses
        ]
        if rows or self._flags.json:
            print_table_or_json(rows, ("destination", "certificate", "result"), as_json=self._flags.json)
        return (
            INCOMPLETE
            if delivery_pass.errors or any(status.error or status.unverified_reason for status in statuses)
            else OK
        )

    async def run_hooks(self, names: Names) -> int:
        """Run `post_cmd_run` for these installed certificates, or for all, without recording the result."""
        config = (await trio.to_thread.run_sync(self.runner.load_config)).config
        entries = (await open_state_file(config.common, read_only=True)).entries
        config = complete_install_entries(config, entries, {})
        candidates = dict(entries) if config.installs_all else {}
        for identity, entry in config.certificates_by_identity.items():
            candidates[identity] = CertificateStateEntry(issuer=entry.issuer, domain=entry.domain, name=entry.name)
        identities = list(_select_certificates_by_name(candidates, names) if names else candidates)
        trial = await trio.to_thread.run_sync(plan_hook_trial, config, identities)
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

        return await run_report_command(self.runner, self._open_server_client, names)

    async def eab(self, names: Names) -> int:
        """Print this token's EAB credentials, or the setup instructions for the named ACME clients."""
        guides = [find_acme_client_guide(name) for name in names]
        client_names = ", ".join(quote(client.name) for client in load_acme_client_guides())
        if None in guides:
            raise NotFound(
                f"no instructions are available for the ACME client '{names[guides.index(None)]}'; choose one of: "
                f"{client_names}"
            )
        async with self._open_server_client() as server_client:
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
        config = self._load_config_or_default()
        entries = (await open_state_file(config.common, read_only=True)).entries
        async with self._open_server_client() as server_client:
            on_server = match_server_certificates(config, entries, await server_client.list_certificates())
            selected = _select_certificates_by_name(on_server, _require_certificate_names(names))
            _refuse_installed_certificates("revoke", selected, config, on_server)
            with open_result_printer(as_json=self._flags.json) as print_result:
                for certificate in selected.values():
                    await _print_other_hosts_using(server_client, certificate)
                    if self._flags.dry_run:
                        print_result(certificate_identity(certificate), "would be revoked and deleted", {})
                        continue
                    self._require_confirmation("revoke and delete", certificate_identity(certificate))
                    await server_client.delete_certificate(certificate, revoke=True)
                    print_result(certificate_identity(certificate), "revoked and deleted", {})
        return OK

    async def delete(self, names: Names, list_uses: ListPossibleUses) -> int:
        """Delete certificates on the server and their files on this host, even if they are still configured."""
        config = self._load_config_or_default()
        state_file = await open_state_file(config.common, read_only=self._flags.dry_run)
        async with self._open_server_client() as server_client:
            listed = match_server_certificates(config, state_file.entries, await server_client.list_certificates())
            # Of a removed `install` entry, only the files are deleted.
            files_only = {identity for identity, entry in state_file.entries.items() if entry.from_install_entry}
            files_only -= config.certificates_by_identity.keys()
            on_server = {identity: listed[identity] for identity in listed if identity not in files_only}
            # A certificate that the server has lost may still be installed here.
            deletable: dict[str, Certificate | CertificateStateEntry] = {**state_file.entries, **on_server}
            selected: dict[str, object] = {}
            for name in _require_certificate_names(names):
                if self._flags.remove_entry and name in config.certificates_by_identity:  # may have no files
                    selected[name] = config.certificates_by_identity[name]
                else:
                    selected.update(_select_certificates_by_name(deletable, (name,)))
            _refuse_installed_certificates("delete", selected, config, on_server)
            # Files are removed even if the agent no longer installs any.
            config = attrs.evolve(config, common=attrs.evolve(config.common, certificate_deploy=True))
            context = RunContext(config, server_client, state_file, self.runner.metrics, self.runner.clock)
            executor = PlanExecutor(context=context)
            with open_result_printer(as_json=self._flags.json) as print_result:
                problems = [
                    await self._confirm_and_delete_certificate(executor, identity, on_server, list_uses, print_result)
                    for identity in selected
                ]
            hooks = HookRunner(context=context, environ=self.runner.environ)
            if not self._flags.dry_run:
                await hooks.run_post_commands()
        if any([*problems, *hooks.nonfatal_errors]):
            return INCOMPLETE
        return COMMAND_FAILED if hooks.list_post_command_errors() else OK

    async def _confirm_and_delete_certificate(
        self,
        executor: PlanExecutor,
        identity: str,
        on_server: Mapping[str, Certificate],
        list_uses: ListPossibleUses,
        print_result: PrintResult,
    ) -> str:
        """Delete one certificate after confirmation, and return the error; empty on success."""
        if self._flags.pull_only and identity in on_server:
            raise ConfirmationMissing(
                f"{identity} still exists on the server, and --client.pull-only changes nothing there: delete the "
                "certificate in the web UI first"
            )
        common = executor.context.common
        entries = executor.context.state_file.entries
        files = get_certificate_paths(common, identity).list_public_paths() if common.certificate_dir else ()
        configured = executor.context.config.certificates_by_identity.get(identity)
        exports = configured.exports if configured and self._flags.remove_entry else ()
        exported = [export.folder / name for export in exports for name in list_export_file_names(export)]
        uses = await trio.to_thread.run_sync(list_uses, [*files, *exported, *(export.folder for export in exports)])
        if uses:
            replaced_by = entries[identity].replaced_by if identity in entries else ""
            replacement = f"the files of '{replaced_by}'" if replaced_by else "another certificate"
            problem = "\n".join(
                [
                    f"{identity} was not deleted, because a service may still need its files:",
                    *(f"  {use}" for use in uses),
                    f"Configure any such service to use {replacement} first. Then run this command again",
                ]
            )
            print(problem)
            return problem
        revoke = common.revoke_on_delete and identity in on_server
        if identity in on_server:
            await _print_other_hosts_using(executor.context.server_client, on_server[identity])
        outcome = "revoked and deleted" if revoke else "deleted"
        await self._remove_entry_if_requested(configured, dry_run=True)  # fail before anything is deleted
        if self._flags.dry_run:
            print_result(identity, f"would be {outcome}", {})
            await trio.to_thread.run_sync(_print_files_to_remove, common, identity)
            return ""
        self._require_confirmation("revoke and delete" if revoke else "delete", identity)
        access = await HostAccess.load(self.runner, common)
        action = StepAction.DELETE if identity in on_server else StepAction.REMOVE
        reason = "requested with the delete command"
        server_certificate = on_server.get(identity)
        step = PlannedStep(action=action, identity=identity, reason=reason, server_certificate=server_certificate)
        problem = (await executor.apply_step(step)).problem
        if problem:
            return problem
        print_result(identity, outcome, {})
        await trio.to_thread.run_sync(_print_retained_keys, common, identity)
        for path in files:
            if path.exists():
                print(
                    f"{path} was not deleted, because this agent did not install it. Remove the file manually if "
                    "nothing uses it"
                )
        await self._remove_entry_if_requested(configured, dry_run=False)
        state_entry = access.entries.get(identity)
        was_installed = configured.install if configured else state_entry and state_entry.from_install_entry
        if was_installed and (self._flags.remove_entry or not configured):
            remaining = executor.context.config.certificates_by_identity.keys() - {identity}
            print(await access.release([identity], remaining))
        if configured and not self._flags.remove_entry:
            only_installs = configured.install or self._flags.pull_only
            consequence = "reports a missing certificate" if only_installs else "requests the certificate again"
            print(
                f"{self._flags.config_path} still lists {identity}: remove the entry, or the next run {consequence}. "
                f"{format_retirement_advice(identity)}"
            )
        return ""

    async def _remove_entry_if_requested(self, entry: ConfiguredCertificate | None, *, dry_run: bool) -> None:
        if entry is None or not self._flags.remove_entry:
            return
        path = Path(self._flags.config_path)
        await trio.to_thread.run_sync(
            partial(remove_config_entry, path, self.runner.environ, entry.identity, dry_run=dry_run)
        )
        if self._flags.dry_run:
            print(f"The entry of {entry.identity} would be removed from {path}")
        elif not dry_run:
            print(f"Removed the entry from {path}. The agent's next run updates the host's status")

    def _require_confirmation(self, action: str, identity: str) -> None:
        if self._flags.yes:
            return
        if not sys.stdin.isatty():
            raise ConfirmationMissing(f"to {action} {identity} without a terminal, add --yes")
        prompt = f"{action.capitalize()} {identity}? To confirm, type {identity}: "
        if input(prompt).strip() != identity:
            raise ConfirmationMissing(f"cancelled: {identity} was not changed")

    async def _fetch_named_certificates(self, server_client: ServerClient, names: Names) -> Sequence[Certificate]:
        """Return the server's certificates with these names; without names, all of them."""
        certificates = await server_client.list_certificates()
        if not names:
            return sorted(certificates, key=certificate_identity)
        by_identity = {certificate_identity(certificate): certificate for certificate in certificates}
        return list(_select_certificates_by_name(by_identity, names).values())

    def _open_server_client(self) -> AbstractAsyncContextManager[ServerClient]:
        """Open a client for the API. The configuration file may be missing: subcommands also work without a service."""
        return self.runner.open_server_client(self._load_config_or_default().common)

    def _load_config_or_default(self) -> AgentConfig:
        path = Path(self._flags.config_path)
        return load_agent_config(path, self.runner.environ).config if path.exists() else AgentConfig()

    @property
    def _flags(self) -> AgentFlags:
        return self.runner.flags


def _print_files_to_remove(common: CommonSection, identity: str) -> None:
    """Print the paths that deleting a certificate removes from this host. Blocks."""
    if common.certificate_dir is not None:
        for path in list_files_to_remove(get_certificate_paths(common, identity)):
            print(f"  {path}")


def _print_retained_keys(common: CommonSection, identity: str) -> None:
    """Print a note about each private key of a deleted certificate that stays on this host. Blocks."""
    if common.certificate_dir is not None:
        for path in list_retained_key_files(get_certificate_paths(common, identity)):
            print(f"A private key is retained for a restore. If nothing needs the key, delete {path}", file=sys.stderr)


async def _print_other_hosts_using(server_client: ServerClient, certificate: Certificate) -> None:
    """Print which other hosts are about to lose a certificate."""
    other_hosts = set(await server_client.list_hosts_with_certificate(certificate)) - {get_reported_host_name()}
    if other_hosts:
        print(f"{certificate_identity(certificate)} is also used on these hosts: {', '.join(sorted(other_hosts))}")


def _refuse_installed_certificates(
    command: str, identities: Collection[str], config: AgentConfig, on_server: Mapping[str, Certificate]
) -> None:
    """Raise InputRejected if a command would change the certificate of an `install` entry on the server."""
    for identity in find_read_only_identities(config, on_server):
        if identity in identities:
            raise InputRejected(
                f"this host only installs {identity}: {command} the certificate on its page in the web UI. To take it "
                "off this host, remove its services with `acme-manager-client service remove SERVICE`"
            )


def _select_certificates_by_name(certificates: Mapping[str, CertificateT], names: Names) -> Mapping[str, CertificateT]:
    """Select certificates by their identity here or on the server, or by an unambiguous domain. Raises NotFound."""
    selected: dict[str, CertificateT] = {}
    for name in names:
        if name in certificates:
            selected[name] = certificates[name]
            continue
        matches = [identity for identity in certificates if certificate_identity(certificates[identity]) == name]
        if not matches:
            matches = [
                identity
                for identity, certificate in certificates.items()
                if parse_san_leniently(clean_pasted_name(name.removeprefix(f"{certificate.issuer}/")))
                == parse_san_leniently(certificate.domain)
            ]
        if len(matches) != 1:
            quantity = "no certificate" if not matches else "more than one certificate"
            raise NotFound(
                f"this token has access to {quantity} '{name}': run `acme-manager-client list`, and specify "
                "one of the listed certificates as issuer/domain"
            )
        selected[matches[0]] = certificates[matches[0]]
    return selected


def _require_certificate_names(names: Names) -> Names:
    if not names:
        raise NotFound(
            "specify a certificate by name or as issuer/domain; `acme-manager-client list` shows the certificates"
        )
    return names


class ImportedRenewalFailed(AcmeManagerError):
    """The server did not obtain a new certificate. The imported one stays installed, and is retried once it is due."""


async def renew_imported_certificate(runner: AgentRunner, identity: str) -> tuple[Certificate, Sequence[str]]:
    """Order and install a successor of an imported certificate now. Return the successor and the run's problems.

    The server first runs a preflight check, which costs no order. Raises ImportedRenewalFailed.
    """
    async with runner.prepare_run(order_now=identity) as prepared:
        server_client = prepared.context.server_client
        configured = prepared.context.config.certificates_by_identity[identity]
        if not runner.flags.yes:
            preflight_errors = await server_client.list_preflight_failures(
                build_request_from_config(configured, prepared.context.common)
            )
            if preflight_errors:
                raise ImportedRenewalFailed(
                    f"nothing was ordered, because the preflight check failed: {'; '.join(preflight_errors)}. To "
                    "order anyway, add --yes"
                )
        steps = [step for step in prepared.steps if step.identity == identity]
        result = await runner.apply_plan(replace(prepared, steps=steps))
        for certificate in await server_client.list_certificates():
            if certificate_identity(certificate) == identity:
                return certificate, result.problems
        pending_message = "the CA is still issuing the new certificate, which a later run of the agent installs"
        raise ImportedRenewalFailed(
            f"{'; '.join(result.problems) or pending_message}. The imported certificate stays installed"
        )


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
