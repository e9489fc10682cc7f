"""`acme-manager-server init`: writes the files of a new installation, or changes the settings that flags name."""

from __future__ import annotations

import os
import secrets
import sys
from base64 import b64encode
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from shlex import quote
from typing import NoReturn

import attrs
import trio
from prometheus_client import CollectorRegistry

from acme_manager.common.build import locate_manual_page
from acme_manager.common.cli.goflags import exit_with_usage_error, parse_flags_or_exit
from acme_manager.common.cli.prompts import (
    SettingPrompter,
    load_environment_with_file,
    parse_yes_or_no,
    reveal_api_key_on_success,
    run_and_print_errors,
)
from acme_manager.common.config import dotenv
from acme_manager.common.config.document import read_yaml_document
from acme_manager.common.config.model import VAULT_PKI, Config, Flags, VaultConfig
from acme_manager.common.config.stored_entries import with_stored_entries
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.config.yaml_text import format_block_yaml, set_yaml_value
from acme_manager.common.errors import AcmeManagerError, make_flag_error, make_setting_error
from acme_manager.common.installation.files import ServerInstallationPaths
from acme_manager.common.installation.host_commands import run_host_command
from acme_manager.common.installation.secret_files import SECRET_FILE_SUFFIX, separate_secrets
from acme_manager.common.storage.keys import FENCE
from acme_manager.common.storage.vault import open_vault
from acme_manager.common.util.files import read_text_file
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.orders.http_challenge import STORED_BUILTIN
from acme_manager.domain.orders.validation_advice import Http01Fault
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.server.cli.dns_commands import check_provider
from acme_manager.server.cli.dry_run import DRY_RUN_SUMMARY, describe_file_write, print_config_changes
from acme_manager.server.cli.installation.api_key import add_api_key_to_config, generate_api_key
from acme_manager.server.cli.installation.init_next_steps import format_next_steps
from acme_manager.server.cli.installation.init_questions import (
    EMBEDDED,
    ChallengeAnswers,
    InitFlags,
    InitQuestionnaire,
    Settings,
)
from acme_manager.server.cli.installation.init_stored_entries import build_initial_entries
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.http01.ca_request import RedirectTargets
from acme_manager.server.http01.external_store import HTTP01
from acme_manager.server.http01.reachability import check_http01_reachability
from acme_manager.server.ring.settings import list_remote_member_hosts
from acme_manager.server.services.issuer_settings.initial_entries import locate_initial_entries, write_initial_entries
from acme_manager.server.services.issuer_settings.record import IssuerSettingsRecord
from acme_manager.server.services.preflight.dns import check_challenge_addresses
from acme_manager.server.setup.installed_config import load_installed_config
from acme_manager.server.setup.other_node import is_node_serving_tls

_CONFIG_HEADER = """\
# ACME Manager configuration. Keep this file identical on all nodes. Reference: {manual}
# Validate changes with: acme-manager-server --config-check --config-path={path}
# The server reloads this file within 30 s.
"""
_RESTRICTED_CA_NOTICE = """
The private CA is restricted: add {issuers} to the allowed issuers of each token or team that
should use it ({manual})."""
_CA_CHANGED_NOTICE = """\
Existing certificates of the issuer {name} stay with the previous CA until they are renewed. To replace them now, use
"Renew now" on a certificate's page, or "Bulk operations" in the web UI."""
_STORED_ENTRIES_NOTICE = """
At its first start, the server moves your issuers and any DNS credentials into its storage, and deletes
{path}. From then on, change them in the web UI or with acme-manager."""
_FILE_ENTRIES_NOTICE = """
The web UI has no form for this DNS provider or its variables. To change the credentials, edit {env}.
To change the issuer, edit {config}."""
_FIRST_FILE_ISSUER_NOTICE = (
    "Issuers in config.yml are read-only in the web UI, and override stored issuers that have the same name."
)
_CHALLENGE_KEYS = ("dns_challenge", "http_challenge", "http_challenge_config")


def main(words: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    flags = parse_flags_or_exit(InitFlags, "acme-manager-server init", words)
    places = flags.installation_paths
    if flags.serve and flags.dry_run:
        exit_with_usage_error("acme-manager-server init: --dry-run can't preview a running server: remove --serve")
    if flags.serve and places.config.exists():
        _replace_process_with_server(places)
    exit_code = run_and_print_errors(lambda: _create_or_update_installation(flags))
    if flags.serve and exit_code == 0:
        _replace_process_with_server(places)
    return exit_code


def _replace_process_with_server(places: ServerInstallationPaths) -> NoReturn:
    """Run the server under this process ID, to which a container engine sends its signals."""
    sys.stdout.flush()
    program_word_count = len(sys.orig_argv) - len(sys.argv) + 1  # the interpreter, its options and the script
    path_flags = [f"--config-path={places.config}", f"--env-config-path={places.env}"]
    os.execv(sys.executable, [*sys.orig_argv[:program_word_count], *path_flags])  # noqa: S606 restarts this program


def _create_or_update_installation(flags: InitFlags) -> int:
    places = flags.installation_paths
    flags.reject_conflicts_with_no_issuer()
    places.require_writable()
    flags.require_replaceable_key_file()
    dialogue = SettingPrompter(variables=load_environment_with_file(flags.variables))
    is_new = not places.config.exists()
    prefers_storage = is_new and dialogue.is_interactive and not flags.defines_issuers_in_files
    writer = ServerConfigWriter(places, InitQuestionnaire(flags, dialogue, prefers_storage))
    if is_new:
        if dialogue.is_interactive:
            print(
                f"This command creates {places.config} and the files that hold its secrets. Press Enter to accept the "
                "default answer shown in [brackets]."
            )
        issuer_name, entries, challenge = writer.create_installation()
        if flags.dry_run:
            return 0
        can_start = writer.verify_installation(issuer_name, is_new=True)
        # Stored credentials are corrected in the running server.
        checks_passed = can_start and writer.verify_stored_credentials(entries)
        start_answer = "yes" if flags.start else ""
        is_running = can_start and offer_to_start_service(places, dialogue, start_answer)
        next_steps = format_next_steps(
            places,
            has_issuer=not flags.no_issuer,
            uses_http01=challenge.uses_http01,
            is_running=is_running or (checks_passed and flags.serve),
        )
        print(next_steps)
    elif flags.requests_changes or flags.storage or load_installed_config(places).admin_lockout_error:
        issuer_name = writer.update_installation()
        if flags.dry_run:
            return 0
        checks_passed = writer.verify_installation(issuer_name)
    else:
        print(
            f"{places.config} already exists, and was not changed. To change a setting, pass its flag: see init --help."
        )
        print(f"To rotate the admin API key: acme-manager-server api-key{places.path_flags_suffix}")
        if os.path.lexists(locate_initial_entries(places)):
            print(f"To finish the setup, start the server: {places.format_start_command()}")
        return 0
    return 0 if checks_passed else 1


@attrs.frozen(eq=False, repr=False)
class ServerConfigWriter:
    """Creates or updates the server's configuration files on this host, from flags and interactive answers.

    No file is written before all input has been accepted.
    """

    places: ServerInstallationPaths
    questions: InitQuestionnaire
    _planned_files: dict[Path, bytes] = attrs.field(factory=dict, init=False)  # in the order of writing

    def create_installation(self) -> tuple[str, IssuerSettingsRecord, ChallengeAnswers]:
        """Write a new installation. Return the first issuer in `config.yml`, the stored entries and the challenge."""
        places = self.places
        questions = self.questions
        contact, acme_issuers, challenge = self._ask_first_acme_issuer()
        storage = questions.ask_storage_settings(places)
        private_issuers: Mapping[str, Settings] = {}
        if not questions.flags.no_issuer:
            private_issuers = questions.ask_private_ca_issuers(storage, is_required=not acme_issuers)
        issuers, entries = self._place_issuers({**acme_issuers, **private_issuers}, challenge)
        # With HTTP-01, an order for the server's name fails until an install command has added the challenge route.
        names = questions.ask_server_dns_names() if questions.flags.names or not challenge.uses_http01 else ()
        api_key, key_hash = generate_api_key()
        common = {
            "api_keys": [{"hash": key_hash, "purpose": contact or "administrator"}],
            "admin_key_downloads": True,
            "admin_lan_endpoints": True,
            "ring_keys": [_generate_base64_secret()],
            "rootpath_certificate": str(places.state_dir / "certificates"),
            **questions.ask_heartbeat_settings(),
        }
        sections = (
            {"common": common},
            *([{"issuer": issuers}] if issuers else []),
            {"storage": storage},
            *([{"backup": {"admin_downloads": True}}] if EMBEDDED in storage else []),
            {"tls": {"secret": _generate_base64_secret(), **({"names": list(names)} if names else {})}},
        )
        self._append_env_variables(challenge.variables)
        if EMBEDDED in storage and not places.storage_secret_file.exists():
            self._planned_files[places.storage_secret_file] = f"{_generate_base64_secret()}\n".encode()
        header = _CONFIG_HEADER.format(
            manual=locate_manual_page("reference/server-configuration.md"), path=quote(str(places.config))
        )
        self._plan_config("", "\n".join((header, *map(format_block_yaml, sections))))
        if questions.flags.dry_run:
            if entries.issuers:
                print(describe_file_write(locate_initial_entries(places)))
            self._print_dry_run("", creates_api_key=True)
        else:
            self._write_new_installation(entries, api_key)
            _print_restricted_issuers_notice(private_issuers)
        return next(iter(issuers), ""), entries, challenge

    def _place_issuers(
        self, issuers: Mapping[str, Settings], challenge: ChallengeAnswers
    ) -> tuple[dict[str, Settings], IssuerSettingsRecord]:
        """Return the issuers for `config.yml`, and the entries for storage. Only one of the two has issuers."""
        if self.questions.prefers_storage and not challenge.reads_credentials_from_env:
            return {}, build_initial_entries(issuers, challenge.credentials)
        file_issuers = {name: self._copy_ca_bundle(name, settings) for name, settings in issuers.items()}
        return file_issuers, IssuerSettingsRecord()

    def _write_new_installation(self, entries: IssuerSettingsRecord, api_key: str) -> None:
        """Write all files. `config.yml` is last, so a server never starts with a part of the answers."""
        places = self.places
        entries_file = locate_initial_entries(places)
        with self._reveal_admin_key_on_success(api_key):
            if os.path.lexists(entries_file):  # from an interrupted run
                entries_file.unlink()
            if entries.issuers:
                write_initial_entries(entries_file, entries)
            self._write_planned_files()
            print(f"\nWritten: {self._format_planned_paths()}")
            self._print_secret_files_notice()
        if entries.issuers:
            print(_STORED_ENTRIES_NOTICE.format(path=entries_file))
        elif self.questions.prefers_storage:
            print(_FILE_ENTRIES_NOTICE.format(env=places.env, config=places.config))

    def _ask_first_acme_issuer(self) -> tuple[str, dict[str, Settings], ChallengeAnswers]:
        """Return the contact address, the issuer by name (none without an ACME CA), and the issuer's challenge."""
        questions = self.questions
        if questions.flags.no_issuer or questions.is_private_ca_only():
            return questions.flags.contact, {}, ChallengeAnswers()
        questions.get_issuer_name_from_flags()  # rejects invalid --issuer and --ca flags before the first question
        contact = questions.ask_contact_email()
        issuer_name, ca_settings = questions.ask_ca_settings({})
        if not ca_settings:
            return contact["contact"], {}, ChallengeAnswers()
        challenge = questions.ask_challenge_settings(self.places.read_env_variables())
        return contact["contact"], {issuer_name: {**ca_settings, **contact, **challenge.settings}}, challenge

    def _plan_config(self, old_text: str, new_text: str) -> None:
        """Plan to write the secret files, and then `config.yml` if its text changes."""
        edit = separate_secrets(old_text, new_text, self.places.config_dir, move_all=self.questions.flags.secret_files)
        self._planned_files.update(edit.secret_files)
        if edit.text != old_text:
            self._planned_files[self.places.config] = edit.text.encode()

    def _write_planned_files(self) -> None:
        for path, content in self._planned_files.items():
            write_config_file_atomically(path, content)

    def _format_planned_paths(self) -> str:
        return ", ".join(map(str, self._planned_files))

    def _print_dry_run(self, old_config_text: str, *, creates_api_key: bool) -> None:
        for path, content in self._planned_files.items():
            print(f"Would add variables to {path}" if path == self.places.env else describe_file_write(path))
            if path == self.places.config:
                print_config_changes(old_config_text, content.decode())
        key_file = self.questions.flags.api_key_file
        if creates_api_key and key_file:
            print(describe_file_write(Path(key_file)))
        print(DRY_RUN_SUMMARY)

    def _print_secret_files_notice(self) -> None:
        if self.questions.flags.secret_files:
            print(
                f"{self.places.config.name} contains no secrets. Keep *{SECRET_FILE_SUFFIX} and "
                f"{self.places.env.name} out of version control."
            )

    def update_installation(self) -> str:
        """Change the settings that the flags name, and return the name of the affected issuer."""
        flags = self.questions.flags
        path = self.places.config
        if flags.storage:
            raise make_flag_error(
                "--storage",
                "init can't change existing storage. To migrate the data, see "
                f"{locate_manual_page('installation/storage.md')}",
            )
        config = load_installed_config(self.places)  # refuses to change a file that the server can't load
        issuer_name = next(iter(config.issuers), "")
        text = read_text_file(path)
        original_text = text
        names = self.questions.ask_server_dns_names() if flags.names else ()
        if names and flags.check and not flags.challenge:
            require_names_reach_this_server(config, names)
        if flags.has_issuer_flags:
            issuer_name, text, variables = self._apply_issuer_flags(text)
            self._append_env_variables(variables)
        private_issuers = _find_missing_private_issuers(flags, config)
        _check_first_file_issuers(config, {issuer_name, *private_issuers} - {""})
        for issuer, settings in private_issuers.items():
            text = set_yaml_value(text, ("issuer", issuer), settings)
        if (flags.tls or names) and not config.tls.is_enabled:
            text = _add_tls_to_config(text, config)
        if names:
            text = set_yaml_value(text, ("tls", "names"), list(names))
        text = self._apply_heartbeat_flag(text)
        api_key, key_hash = generate_api_key()
        key_purpose = flags.contact or config.contact or "administrator"
        text = add_api_key_to_config(text, key_hash, key_purpose) if config.admin_lockout_error else text
        self._plan_config(original_text, text)
        if flags.dry_run:
            self._print_dry_run(original_text, creates_api_key=bool(config.admin_lockout_error))
            return issuer_name
        with self._reveal_admin_key_on_success(api_key) if config.admin_lockout_error else nullcontext():
            self._write_planned_files()
            print(f"Changed: {self._format_planned_paths()}" if self._planned_files else "Nothing had to be changed.")
            self._print_secret_files_notice()
        _print_restricted_issuers_notice(private_issuers)
        if names and text != original_text:
            print(
                "\nThe server reloads its configuration within 30 seconds, and orders a certificate for "
                f"{', '.join(names)}."
            )
            print("If the order fails, the Overview page in the web UI shows why.")
        if self._planned_files:
            changed_by_section = {
                "common": config.admin_lockout_error or flags.heartbeat,
                "tls": flags.tls or names,
                "issuer": flags.has_issuer_flags or private_issuers,
            }
            sections = " and ".join(section for section, changed in changed_by_section.items() if changed)
            self._print_copy_instructions(
                config, sections, config_changed=path in self._planned_files and not flags.secret_files
            )
        return issuer_name

    def _print_copy_instructions(self, config: Config, sections: str, *, config_changed: bool) -> None:
        """Print which changed files must be copied to the other nodes, if the cluster has any."""
        other_nodes = list_remote_member_hosts(config.common.ring_members)
        if not other_nodes:
            return
        files = self._format_planned_paths()
        if config_changed:
            files += f" ({sections})"  # config.yml is written last, so the sections follow its name
        print(f"Copy the changes in {files} to the other nodes: {', '.join(other_nodes)}.")

    def _reveal_admin_key_on_success(self, api_key: str) -> AbstractContextManager[None]:
        return reveal_api_key_on_success(api_key, "The administrator's API key", self.questions.flags.api_key_file)

    def _apply_heartbeat_flag(self, config_text: str) -> str:
        for key, value in self.questions.ask_heartbeat_settings().items():
            config_text = set_yaml_value(config_text, ("common", key), value)
        return config_text

    def _apply_issuer_flags(self, config_text: str) -> tuple[str, str, dict[str, str]]:
        """Apply the issuer flags, and return the issuer name, the new configuration text and the new variables."""
        issuers = read_yaml_document(self.places.config, "config-path").content.get("issuer") or {}
        acme_names = [name for name, issuer in issuers.items() if "role" not in (issuer or {})] or list(issuers)
        name = self.questions.get_issuer_name_from_flags() or (acme_names[0] if len(acme_names) == 1 else "")
        if not (issuers or self.questions.flags.ca):
            raise make_flag_error(
                "--ca",
                "is missing: config.yml has no issuer to change, so name the CA to add. To change a stored issuer or "
                "stored DNS credentials, use the web UI, 'acme-manager issuer update ISSUER' or "
                "'acme-manager dns update NAME'",
            )
        if not name:
            raise make_flag_error("--issuer", f"is missing: name the issuer to change, one of: {', '.join(acme_names)}")
        configured_issuers = [issuer for issuer in issuers.values() if issuer]
        challenges = ({key: issuer[key] for key in _CHALLENGE_KEYS if issuer.get(key)} for issuer in configured_issuers)
        inherited = next(filter(None, challenges), {})
        inherited["contact"] = next((issuer["contact"] for issuer in configured_issuers if issuer.get("contact")), "")
        settings, variables = self._collect_issuer_settings(issuers.get(name) or {}, inherited)
        if name not in issuers:
            return name, set_yaml_value(config_text, ("issuer", name), settings), variables
        if settings.get("ca_dir_url", issuers[name]["ca_dir_url"]) != issuers[name]["ca_dir_url"]:
            print(_CA_CHANGED_NOTICE.format(name=name))
        for key, value in settings.items():
            if issuers[name].get(key) != value:
                config_text = set_yaml_value(config_text, ("issuer", name, key), value)
        return name, config_text, variables

    def _collect_issuer_settings(
        self, current: Mapping[str, object], inherited: Mapping[str, object]
    ) -> tuple[Settings, dict[str, str]]:
        """Return the changed settings of an existing issuer, or all settings of a new issuer, and the new variables.

        `inherited` has the contact and challenge of another issuer, which are the defaults for a new issuer.
        """
        flags = self.questions.flags
        questions = self.questions
        settings = Settings()
        variables = dict[str, str]()
        if flags.ca or flags.ca_bundle or flags.eab_kid:
            settings |= self._copy_ca_bundle(*questions.ask_ca_settings(current))
        if flags.contact or not (current or inherited["contact"]):
            settings |= questions.ask_contact_email()
        elif not current:
            settings["contact"] = inherited["contact"]
        challenge = {key: inherited[key] for key in _CHALLENGE_KEYS if inherited.get(key)}
        if challenge and not (current or flags.challenge):
            settings |= challenge
            change_command = (
                f"acme-manager-server init --issuer={questions.get_issuer_name_from_flags()} "
                f"--challenge=…{self.places.path_flags_suffix}"
            )
            print(
                "The new issuer uses the same domain validation method as the existing issuer. "
                f"To use another method, run: {change_command}"
            )
        elif flags.challenge or not current:
            answers = questions.ask_challenge_settings(self.places.read_env_variables())
            settings |= {key: "" for key in ("dns_challenge", "http_challenge") if current.get(key)} | answers.settings
            variables = answers.variables
        elif flags.variables and current.get("dns_challenge"):
            variables = questions.collect_new_provider_variables(
                str(current["dns_challenge"]), self.places.read_env_variables()
            )
        return settings, variables

    def _copy_ca_bundle(self, issuer_name: str, settings: Settings) -> Settings:
        """Plan to copy an issuer's CA bundle to where the server can read it, and return the new settings."""
        if not settings.get("ca_bundle"):
            return settings
        copy = self.places.config_dir / f"{issuer_name}.pem"
        self._planned_files[copy] = Path(settings["ca_bundle"]).read_bytes()
        return settings | {"ca_bundle": str(copy)}

    def _append_env_variables(self, variables: Mapping[str, str]) -> None:
        """Add variables to `.env`."""
        if not variables:
            return
        existing_text = read_text_file(self.places.env) if self.places.env.exists() else ""
        lines = "".join(dotenv.format_assignment(name, value) for name, value in variables.items())
        separator = "" if existing_text[-1:] in {"", "\n"} else "\n"
        self._planned_files[self.places.env] = f"{existing_text}{separator}{lines}".encode()

    def verify_installation(self, issuer_name: str, *, is_new: bool = False) -> bool:
        """Load the files as the server would, then test storage and the DNS provider. Return True if all tests pass."""
        config = load_installed_config(self.places)
        flags = self.questions.flags
        if not flags.check:
            return True
        try:
            if config.embedded is None:  # embedded storage starts with the server
                trio.run(_check_vault_is_readable, config.vault)
        except AcmeManagerError as error:
            print(f"\n{error}\nFix the storage.vault section in {self.places.config}, then run the command again.")
            return False
        provider = config.issuers[issuer_name].dns_challenge if issuer_name else ""
        domain = self._choose_dns_test_domain(config, is_new=is_new) if provider else ""
        try:
            if domain:
                print()
                trio.run(check_provider, config, Flags(), f"{provider}:{domain}")
        except AcmeManagerError as error:
            retry = f"acme-manager-server init --issuer={issuer_name} --domain={domain}{self.places.path_flags_suffix}"
            print(
                f"\n{error}\nCheck the DNS provider's credentials and settings in {self.places.env}, then run: {retry}"
            )
            return False
        return True

    def verify_stored_credentials(self, entries: IssuerSettingsRecord) -> bool:
        """Test the DNS credentials that the server will store. Return False if the test fails."""
        flags = self.questions.flags
        if not flags.check:
            return True
        config = with_stored_entries(load_installed_config(self.places), entries.build_entries())
        for name, credentials in entries.dns_credentials.items():
            print()
            try:
                trio.run(check_provider, config, Flags(), f"{name}:{flags.domain or credentials.zones[0]}")
            except AcmeManagerError as error:
                print(f"\n{error}\nStart the server, and correct the credentials '{name}' on the DNS providers page.")
                return False
        return True

    def _choose_dns_test_domain(self, config: Config, *, is_new: bool) -> str:
        """Return the domain for testing the DNS provider, or an empty string to skip the test."""
        flags = self.questions.flags
        if flags.domain or not (is_new or flags.challenge):
            return flags.domain
        server_name = next((name for name in config.tls.names if any(map(str.isalpha, name))), "") if is_new else ""
        return server_name.removeprefix("*.") or self.questions.ask_dns_test_domain()


def offer_to_start_service(places: ServerInstallationPaths, dialogue: SettingPrompter, answer: str = "") -> bool:
    """Start the server's systemd service if it is installed and the user agrees. Return True if it was started."""
    if not places.has_systemd_service:
        return False
    default = "yes" if dialogue.is_interactive else "no"
    if not dialogue.ask_setting("--start", "Start the server now?", parse_yes_or_no, answer=answer, default=default):
        return False
    print("\nStarting the server …", flush=True)
    run_host_command(["systemctl", "enable", "--now", "acme-manager"])
    return True


def _add_tls_to_config(config_text: str, config: Config) -> str:
    """Return the configuration text with a new TLS secret.

    Raises ConfigInvalid if other nodes already use TLS, because all nodes need the same secret.
    """
    if any(map(is_node_serving_tls, list_remote_member_hosts(config.common.ring_members))):
        raise make_setting_error(
            "tls",
            "other nodes already use TLS. Instead of running init --tls, copy the 'tls' section of config.yml and "
            "any --server.tls-* flags from one of those nodes to this node",
        )
    print(
        "Plain HTTP keeps working after TLS is enabled. The Overview page in the web UI lists the clients that "
        "used plain HTTP in the last 24 hours."
    )
    return set_yaml_value(
        set_yaml_value(config_text, ("tls", "secret"), _generate_base64_secret()), ("tls", "allow_plain_http"), True
    )


def _find_missing_private_issuers(flags: InitFlags, config: Config) -> Mapping[str, Settings]:
    """Return the private CA's issuers that the flags ask for and the configuration lacks. Raises ConfigInvalid."""
    if not flags.wants_private_ca:
        return {}
    if config.embedded is None:
        raise make_flag_error(
            "--private-ca",
            "requires embedded storage, but this server uses Vault. Omit this flag, and set up a PKI engine in Vault "
            f"instead: see {locate_manual_page('certificates/own-ca.md')}",
        )
    role_names = {issuer.role: name for name, issuer in config.issuers.items() if issuer.type == VAULT_PKI}
    missing = {}
    for name, settings in flags.private_issuers.items():
        role = settings["role"]
        if name in config.issuers:
            continue
        if role in role_names:
            print(
                f"The private CA already has an issuer for {role}, named {role_names[role]}. Use it instead of {name}."
            )
        else:
            missing[name] = settings
    return missing


def _check_first_file_issuers(config: Config, new_names: Collection[str]) -> None:
    """Explain what the first issuers in `config.yml` change. Raises ConfigInvalid if the file would become invalid."""
    if config.issuers or not new_names:
        return
    references = {
        "tls.issuer": config.tls.issuer,
        "acme_server.issuer": config.acme_server.issuer,
        "acme_server.certificate_issuer": config.acme_server.certificate_issuer,
    }
    for setting, name in references.items():
        if name and name not in new_names:
            raise make_setting_error(
                setting,
                f"names the stored issuer '{name}', so config.yml can't have issuers. Nothing was changed: add the "
                "new issuer in the web UI, or with 'acme-manager issuer create NAME --ca CA'",
            )
    print(_FIRST_FILE_ISSUER_NOTICE)


def _print_restricted_issuers_notice(issuers: Mapping[str, Settings]) -> None:
    if issuers:
        print(
            _RESTRICTED_CA_NOTICE.format(
                issuers=" or ".join(issuers), manual=locate_manual_page("certificates/private-ca.md")
            )
        )


async def _check_vault_is_readable(vault: VaultConfig) -> None:
    async with open_vault(vault, CollectorRegistry()) as storage:
        await storage.get(FENCE.build_path(vault.certificate_prefix))


def _generate_base64_secret() -> str:
    return b64encode(secrets.token_bytes(32)).decode()


def require_names_reach_this_server(config: Config, names: Sequence[str]) -> None:
    """Print what the CA will find on port 80 of each name, if the issuer uses the built-in HTTP-01 responder.

    Raises ConfigInvalid if a name leads to another server. The server orders a certificate as soon as the names are
    configured, and failed orders count towards the CA's rate limits. The challenge of a stored issuer is unknown here,
    so such a name only causes a warning.
    """
    issuer = config.issuers.get(config.tls.issuer or next(iter(config.issuers), ""))
    if issuer is not None and (issuer.dns_challenge or issuer.http_challenge != STORED_BUILTIN):
        return
    lookup = DnsLookup(config.dns)
    identifiers = list(map(parse_identifier, names))
    redirect_targets = RedirectTargets.from_config(lookup.list_addresses, config.common)
    probe = partial(check_http01_reachability, redirect_targets=redirect_targets)
    for result in trio.run(check_challenge_addresses, lookup, identifiers, HTTP01, None, probe):
        step = _choose_step_for_server_name(result, names)
        if result.ok is False and issuer is not None:
            raise make_flag_error(
                "--server-domain",
                f"{result.detail}. Nothing was changed: {step}. Then run this command again. "
                "--check=false skips this check",
            )
        print(": ".join(filter(None, (result.detail, step))))
        if step and not result.has_external_redirect:  # only the running server knows the stored DNS credentials
            print("That step is not needed if the server has DNS credentials for all names.")


def _choose_step_for_server_name(result: PreflightResult, names: Sequence[str]) -> str:
    """Return the one step that lets the CA's requests for the server's own names reach the server."""
    if result.runbook_key == Http01Fault.NO_ROUTE:
        return (
            "give that web server a site for the name, and run the install command from "
            f"`acme-manager host add --domain {quote(','.join(names))}` on its host"
        )
    if result.runbook_key == Http01Fault.NO_ADDRESS:
        return "add an A or AAAA record with this server's address"
    return result.remedy
