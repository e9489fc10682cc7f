"""The flags and questions of `init`, and the settings derived from them. Each answer is validated immediately."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import attrs
import trio

from acme_manager.common.build import locate_manual_page, locate_shipped_config_file
from acme_manager.common.cli.prompts import (
    NewKeyFlags,
    SettingPrompter,
    parse_flag_value,
    parse_yes_or_no,
    prompt_until_valid,
)
from acme_manager.common.config import readers
from acme_manager.common.config.flag_types import flag
from acme_manager.common.config.known_cas import KNOWN_CAS
from acme_manager.common.config.model import AUTO, VAULT_PKI, IssuerConfig, read_server_names
from acme_manager.common.config.stored_dns_credentials import DnsCredentialsParams
from acme_manager.common.errors import (
    IN_CONFIG_FILE_HINT,
    ConfigInvalid,
    IssuanceFailed,
    IssuerUnavailable,
    make_flag_error,
)
from acme_manager.common.installation.files import ServerInstallationPaths
from acme_manager.common.net.proxy_config import get_proxy_variables
from acme_manager.domain.certificates.confusables import format_did_you_mean
from acme_manager.domain.orders.http_challenge import BUILTIN
from acme_manager.server.cli.dns_commands import build_dns_provider_registry
from acme_manager.server.cli.installation.init_dns_provider import DNS_VARIABLE_PREFIX, SelectedDnsProvider
from acme_manager.server.cli.installation.init_stored_entries import ask_dns_credentials
from acme_manager.server.embedded_storage.program import find_openbao_binary
from acme_manager.server.issuance.client import ca_requires_eab
from acme_manager.server.services.issuer_settings.validation import check_new_issuer_name

Settings = dict[str, Any]
HTTP_01 = "http-01"
NO_ACME_CA = "none"
EMBEDDED = "embedded"
_EMPTY_ANSWERS = {"no", "none", ""}
_SUGGESTED_VALUES = {"RFC2136_TSIG_ALGORITHM": "hmac-sha256"}  # tsig-keygen's default; unset means hmac-sha1
_MAX_VARIABLE_PROMPTS = 9  # with more variables, the user first selects which to set

CA_DIRECTORY_URLS = {name: ca.ca_dir_url for name, ca in KNOWN_CAS.items()}
_PRIVATE_ISSUERS = {"servers": "private-server", "clients": "private-client"}
"""The names of the private CA's issuers, by role (services/features/private_ca/builtin_ca.py)."""
CA_URLS_REQUIRING_EAB = frozenset(ca.ca_dir_url for ca in KNOWN_CAS.values() if ca.requires_eab)
"""The CAs known to require External Account Binding. Used when the CA is not contacted."""
_GENERIC_HOST_LABELS = frozenset({"acme", "api", "ca", "pki", "www"})  # unsuitable as issuer names


def parse_ca_directory_url(name_or_url: str) -> str:
    """Return the ACME directory URL for the name of a well-known CA, or for a URL. Raises ValueError."""
    if name_or_url.lower() in CA_DIRECTORY_URLS:
        return CA_DIRECTORY_URLS[name_or_url.lower()]
    if "/" not in name_or_url:
        raise ValueError(
            f"must be {', '.join(CA_DIRECTORY_URLS)}, or a URL that begins with "
            f"https://{format_did_you_mean(name_or_url, CA_DIRECTORY_URLS)}"
        )
    return readers.read_https_url(name_or_url)


def derive_issuer_name(directory_url: str) -> str:
    """Return the default issuer name for a CA, as used in the configuration and in API requests."""
    well_known_name = next((name for name, ca_url in CA_DIRECTORY_URLS.items() if ca_url == directory_url), "")
    labels = re.findall(r"[a-z][a-z0-9-]+", urlsplit(directory_url).hostname or "")[:-1]
    return well_known_name or next((label for label in labels if label not in _GENERIC_HOST_LABELS), "ca")


@attrs.frozen(kw_only=True, eq=False, repr=False)
class InitFlags(NewKeyFlags):
    """The flags of `init`, which replace its questions. Secrets come from the environment or `--variables`."""

    contact: str = flag("contact", "", "Contact email address for the account at the CA.")
    ca: str = flag(
        "ca",
        "",
        f"ACME CA to use: {', '.join(CA_DIRECTORY_URLS)}, or the URL of an ACME directory. {NO_ACME_CA} sets up a new "
        "server with only a private CA. To keep an existing root CA, use --no-issuer instead.",
    )
    no_issuer: bool = flag(
        "no-issuer", False, "Set up a new server without a CA. Administrators add issuers while the server runs."
    )
    ca_bundle: str = flag(
        "ca-bundle",
        "",
        "PEM file with the root certificate for verifying HTTPS connections to the CA. Only needed if the CA's "
        "HTTPS certificate is not publicly trusted.",
    )
    issuer: str = flag("issuer", "", "Name to give this CA. config.yml and API requests use it as the issuer name.")
    eab_kid: str = flag(
        "eab-kid",
        "",
        "Key ID for External Account Binding (EAB). Put the HMAC key in the environment variable EAB_HMAC.",
    )
    challenge: str = flag(
        "challenge",
        "",
        f"Domain validation method: {HTTP_01}, or a DNS provider from 'acme-manager-server --dns.list'.",
    )
    domain: str = flag("domain", "", "Domain for testing the DNS provider: a TXT record is created and deleted again.")
    storage: str = flag(
        "storage",
        "",
        f"Storage backend: {EMBEDDED}, or the URL of Vault or OpenBao (set VAULT_ROLE_ID and VAULT_SECRET_ID).",
    )
    private_ca: bool = flag(
        "private-ca",
        False,
        "Create a private CA for mutual TLS and internal names, with the issuers private-server and private-client. "
        "Requires embedded storage.",
    )
    names: str = flag(
        "server-domain",
        "",
        "Comma-separated DNS names of this server. The server orders its own TLS certificate for them, and uses the "
        "first name in links and install commands.",
    )
    tls: bool = flag("tls", False, "Enable TLS in an existing installation. Plain HTTP requests keep working.")
    heartbeat: bool = flag(
        "heartbeat",
        False,
        "Set the URL of a heartbeat monitor, such as Healthchecks or Uptime Kuma. Enter the URL when asked, or put it "
        "in the environment variable HEARTBEAT_URL.",
    )
    variables: str = flag(
        "variables",
        "",
        "File with additional environment variables, one NAME=VALUE per line. '-' reads standard input.",
    )
    secret_files: bool = flag(
        "secret-files",
        False,
        "Keep the secrets in separate files beside config.yml, so that config.yml can be in version control. "
        "In an existing installation, the secrets are moved out of config.yml.",
    )
    start: bool = flag("start", False, "Start the systemd service after the setup, without asking for confirmation.")
    serve: bool = flag(
        "serve",
        False,
        "For containers: run the server after the setup. If a configuration exists, run the server without changing "
        "the configuration.",
    )
    check: bool = flag(
        "check", True, "Test the settings against the CA, storage and the DNS provider. --check=false skips the tests."
    )
    dry_run: bool = flag(
        "dry-run",
        False,
        "List the files and settings that would be written, and change nothing. Storage and the DNS provider are not "
        "tested, and the server is not started.",
    )

    def reject_conflicts_with_no_issuer(self) -> None:
        """Raise ConfigInvalid if --no-issuer is combined with a flag that configures an issuer."""
        issuer_flags = (self.ca, self.ca_bundle, self.issuer, self.eab_kid, self.challenge, self.domain)
        if self.no_issuer and (any(issuer_flags) or self.wants_private_ca):
            raise make_flag_error(
                "--no-issuer", "can't be used with flags that configure a CA or a challenge: remove these flags"
            )

    @property
    def requests_changes(self) -> bool:
        """Whether any flag changes or tests an existing installation."""
        return any(
            (self.has_issuer_flags, self.names, self.tls, self.wants_private_ca, self.secret_files, self.heartbeat)
        )

    @property
    def wants_private_ca(self) -> bool:
        """Whether --private-ca or --ca=none is set."""
        return self.private_ca or self.declines_acme_ca

    @property
    def declines_acme_ca(self) -> bool:
        """Whether --ca=none is set."""
        return self.ca.lower() == NO_ACME_CA

    @property
    def private_issuers(self) -> Mapping[str, Settings]:
        """The settings of the private CA's issuers, by name."""
        return {
            name: {"type": VAULT_PKI, "role": role, "description": f"Private CA for {role}"}
            for role, name in _PRIVATE_ISSUERS.items()
        }

    @property
    def defines_issuers_in_files(self) -> bool:
        """Whether the flags leave no question about the issuer, or ask for a configuration in files."""
        answers_all = all((self.contact, self.ca, self.challenge)) or self.declines_acme_ca or self.no_issuer
        return answers_all or self.secret_files or bool(self.variables)

    @property
    def has_issuer_flags(self) -> bool:
        """Whether any flag concerns an ACME issuer."""
        if self.declines_acme_ca or self.no_issuer:
            return False
        has_dns_variables = self.variables and not self.heartbeat
        return any(
            (self.contact, self.ca, self.ca_bundle, self.eab_kid, self.challenge, self.domain, has_dns_variables)
        )


@attrs.frozen(eq=False, repr=False)
class ChallengeAnswers:
    """An issuer's challenge `settings`, the `variables` to add to `.env`, and the DNS `credentials` to store."""

    settings: Settings = attrs.field(factory=dict)
    variables: dict[str, str] = attrs.field(factory=dict)
    credentials: DnsCredentialsParams | None = None

    @property
    def reads_credentials_from_env(self) -> bool:
        """Whether the DNS provider is configured in `.env`, which only an issuer in `config.yml` can use."""
        return "dns_challenge" in self.settings and self.credentials is None

    @property
    def uses_http01(self) -> bool:
        """Whether the CA validates names on port 80."""
        return "http_challenge" in self.settings


@attrs.frozen(eq=False, repr=False)
class InitQuestionnaire:
    """Asks the questions of `init`, skipping each question that a flag answers."""

    flags: InitFlags
    dialogue: SettingPrompter
    prefers_storage: bool  # for issuers and DNS credentials, instead of files

    def get_issuer_name_from_flags(self) -> str:
        """Return the issuer name from --issuer or --ca, or an empty string if neither is set. Raises ConfigInvalid."""
        if self.flags.issuer:
            return parse_flag_value("--issuer", self._validate_issuer_name, self.flags.issuer)
        return (
            parse_flag_value("--ca", lambda text: derive_issuer_name(parse_ca_directory_url(text)), self.flags.ca)
            if self.flags.ca
            else ""
        )

    def is_private_ca_only(self) -> bool:
        """Return True if the flags ask for a new server without an ACME CA. Raises ConfigInvalid."""
        flags = self.flags
        if not flags.declines_acme_ca:
            return flags.wants_private_ca and not flags.has_issuer_flags and not self.dialogue.is_interactive
        if any((flags.ca_bundle, flags.issuer, flags.eab_kid, flags.challenge, flags.domain)):
            raise make_flag_error(
                "--ca",
                f"{NO_ACME_CA} can't be used with --ca-bundle, --issuer, --eab-kid, --challenge or --domain, which "
                "configure an ACME CA: remove these flags",
            )
        return True

    def ask_contact_email(self) -> Settings:
        """Ask for the `contact` of an issuer."""
        question = "Contact email address for your account at the CA"
        return {
            "contact": self.dialogue.ask_setting(
                "--contact", question, self._validate_email_address, answer=self.flags.contact
            )
        }

    def ask_ca_settings(self, current: Mapping[str, Any]) -> tuple[str, Settings]:
        """Ask for the CA, and return the issuer name and settings, which are empty if the user wants no ACME CA.

        `current` has the issuer's existing settings.
        """
        question = (
            f"Which CA should issue your certificates? {', '.join(CA_DIRECTORY_URLS)}, or the URL of an ACME "
            f"directory. For only a private CA: {NO_ACME_CA}"
        )
        answer = self.flags.ca or current.get("ca_dir_url", "")
        issuer = self.dialogue.ask_setting(
            "--ca",
            question,
            lambda text: None if text.lower() == NO_ACME_CA else self._build_and_probe_issuer(text, current),
            answer=answer,
            default="letsencrypt",
        )
        if issuer is None:
            return "", {}
        settings: Settings = {"ca_dir_url": issuer.ca_dir_url}
        if issuer.ca_bundle:
            settings["ca_bundle"] = str(issuer.ca_bundle)
        if self.flags.eab_kid or (
            issuer.eab and not (current.get("hmac") and current["ca_dir_url"] == issuer.ca_dir_url)
        ):
            settings |= {"eab": True, **self._ask_eab_credentials()}
        return issuer.name, settings

    def _build_and_probe_issuer(self, name_or_url: str, current: Mapping[str, Any]) -> IssuerConfig:
        """Return the issuer for a CA, with `eab` set if it requires EAB. Contacts the CA unless --check is false."""
        url = parse_ca_directory_url(name_or_url)
        bundle = self.flags.ca_bundle or current.get("ca_bundle", "")
        name = self.flags.issuer or derive_issuer_name(url)
        if url not in CA_DIRECTORY_URLS.values() and self.dialogue.is_interactive and not current:
            bundle = bundle or prompt_until_valid(
                "--ca-bundle",
                "File with the root certificate of the CA's HTTPS endpoint (Enter: use the system's trust store)",
                str,
                "",
            )
            name = self.flags.issuer or prompt_until_valid(
                "--issuer",
                "Issuer name for this CA, used in API requests and in the web UI",
                self._validate_issuer_name,
                name,
            )
        try:
            trusted_bundle = readers.read_ca_file_path(str(Path(bundle).absolute())) if bundle else None
        except ValueError as error:
            raise ValueError(f"the CA's root certificate (--ca-bundle={bundle}) {error}") from None
        issuer = IssuerConfig(name=name, ca_dir_url=url, ca_bundle=trusted_bundle)
        if not self.flags.check:
            return attrs.evolve(issuer, eab=url in CA_URLS_REQUIRING_EAB)
        try:
            requires_eab = trio.run(ca_requires_eab, issuer, self.dialogue.variables)
        except (IssuanceFailed, IssuerUnavailable) as error:  # name the flags: config.yml doesn't exist yet
            message = str(error).replace(f" {IN_CONFIG_FILE_HINT}", "")
            error.args = (message.replace("its ca_dir_url", "--ca").replace("ca_bundle", "--ca-bundle"),)
            raise
        print(f"The ACME directory {url} is reachable.")
        return attrs.evolve(issuer, eab=requires_eab)

    def _ask_eab_credentials(self) -> Settings:
        question = "This CA requires External Account Binding (EAB). Enter the EAB key ID from the CA's portal"
        kid = self.dialogue.ask_setting("--eab-kid", question, str, answer=self.flags.eab_kid)
        return {
            "kid": kid,
            "hmac": self.dialogue.ask_setting("EAB_HMAC", "EAB HMAC key from the CA's portal", readers.read_base64url),
        }

    def ask_challenge_settings(self, existing_variables: Mapping[str, str]) -> ChallengeAnswers:
        """Ask for the challenge type and the DNS credentials. `existing_variables` are those in `.env`."""
        registry = build_dns_provider_registry()
        question = (
            "How should the CA validate your domains? http-01, or your DNS provider, such as cloudflare, ovh or rfc2136"
        )
        provided_variables = self.dialogue.variables
        proxy_variables = {
            name: value
            for name, value in get_proxy_variables(provided_variables).items()
            if name not in existing_variables
        }
        provider = self.dialogue.ask_setting(
            "--challenge",
            question,
            lambda text: None if text == HTTP_01 else SelectedDnsProvider(text, registry),
            answer=self.flags.challenge,
            default=HTTP_01,
        )
        if provider is None:
            print(
                "The install command from `acme-manager host add` sets up HTTP-01 on a host. Without that command,\n"
                "proxy /.well-known/acme-challenge/ on port 80 of each domain to this server's port 8989."
            )
            print(
                "Configuration examples for nginx, Apache, HAProxy and Caddy are in "
                f"{locate_manual_page('certificates/http-01.md')}."
            )
            return ChallengeAnswers({"http_challenge": BUILTIN}, proxy_variables)
        new_variables = {
            name: value
            for name, value in provider.filter_relevant_variables(provided_variables).items()
            if name not in existing_variables
        }
        form = provider.find_form(existing_variables, provided_variables) if self.prefers_storage else None
        if form is not None:
            credentials = ask_dns_credentials(provider, form, self.dialogue)
            lookup_variables = {name: value for name, value in new_variables.items() if name not in credentials.fields}
            return ChallengeAnswers({"dns_challenge": AUTO}, proxy_variables | lookup_variables, credentials)
        new_variables |= self._ask_missing_provider_variables(provider, {**existing_variables, **new_variables})
        if provider.list_optional_variables() and not provider.filter_relevant_variables(
            {**existing_variables, **new_variables}
        ):
            print(
                f"{provider.name} has no credentials yet. In .env, set the variables that your authentication method "
                f"needs: {', '.join(provider.list_optional_variables())}"
            )
        return ChallengeAnswers({"dns_challenge": provider.name}, proxy_variables | new_variables)

    def collect_new_provider_variables(self, provider: str, existing_variables: Mapping[str, str]) -> dict[str, str]:
        """Return the provider's variables from --variables that are not set yet. Print the conflicting names."""
        provided_variables = SelectedDnsProvider(provider, build_dns_provider_registry()).filter_relevant_variables(
            self.dialogue.variables
        )
        provided_variables = {name: value for name, value in provided_variables.items() if name not in os.environ}
        conflicting = [
            name for name, value in provided_variables.items() if existing_variables.get(name, value) != value
        ]
        if conflicting:
            print(f"These variables are already set in .env, and were not changed: {', '.join(conflicting)}")
        return {name: value for name, value in provided_variables.items() if name not in existing_variables}

    def _ask_missing_provider_variables(
        self, provider: SelectedDnsProvider, environ: Mapping[str, str]
    ) -> dict[str, str]:
        """Ask for the provider's missing variables. If none of its variables was set, also offer the optional ones."""
        answers: dict[str, str] = {}
        optional_names = (
            []
            if any(not name.startswith(DNS_VARIABLE_PREFIX) for name in provider.filter_relevant_variables(environ))
            else provider.list_optional_variables()
        )
        while True:
            try:
                provider.validate_variables({**environ, **answers})
            except ConfigInvalid as error:
                answers |= {
                    validation_error.where: self._ask_provider_variable(
                        validation_error.where, validation_error.message
                    )
                    for validation_error in error.validation_errors
                }
                continue
            if not optional_names:
                return {name: value for name, value in answers.items() if value}
            selected_names = self._ask_which_variables_to_set([name for name in optional_names if name not in answers])
            answers |= {name: self._ask_provider_variable(name, "") for name in selected_names}
            optional_names = []

    def _ask_which_variables_to_set(self, names: Sequence[str]) -> Sequence[str]:
        """Return the variables to prompt for. If there are many, let the user select them."""

        def parse_selected_names(text: str) -> list[str]:
            chosen = text.replace(",", " ").split()
            for name in chosen:
                if name not in names:
                    raise ValueError(f"{name} is not one of the listed variables{format_did_you_mean(name, names)}")
            return chosen

        if len(names) <= _MAX_VARIABLE_PROMPTS or not self.dialogue.is_interactive:
            return names
        question = f"Which of these variables do you need? {' '.join(names)} (separate with spaces; Enter: none)"
        return prompt_until_valid("variables", question, parse_selected_names, "")

    def _ask_provider_variable(self, name: str, error_message: str) -> str:
        """Ask for a variable of the DNS provider. The variable is optional if `error_message` is empty."""
        if self.dialogue.is_interactive:
            suggested_value = _SUGGESTED_VALUES.get(name, "")
            expected = error_message.partition("; it must be ")[2]
            meaning = f"is {expected}" if expected else error_message
            if not meaning and not suggested_value:
                meaning = "(Enter: none)"
            return prompt_until_valid(
                name, f"{name} {meaning}".rstrip(), str, None if error_message else suggested_value
            )
        if error_message:
            raise make_flag_error(name, error_message)
        return ""

    def ask_private_ca_issuers(self, storage: Settings, *, is_required: bool) -> Mapping[str, Settings]:
        """Ask whether to create a private CA, and return its issuers. Only embedded storage can create one."""
        if EMBEDDED not in storage:
            if is_required:
                raise make_flag_error(
                    "--storage",
                    f"must be {EMBEDDED} for a server with only a private CA. To use a PKI engine in Vault instead, "
                    f"see {locate_manual_page('certificates/own-ca.md')}",
                )
            return {}
        if is_required:
            return self.flags.private_issuers
        question = "Also create a private CA, for mutual TLS and internal names? (yes or no)"
        answer = "yes" if self.flags.wants_private_ca else ""
        if not self.dialogue.ask_setting("--private-ca", question, parse_yes_or_no, answer=answer, default="no"):
            return {}
        return self.flags.private_issuers

    def ask_storage_settings(self, places: ServerInstallationPaths) -> Settings:
        """Ask for the storage backend, and return the `storage` section of the configuration."""
        question = "Where should certificates be stored? embedded (built in), or the URL of your Vault or OpenBao"

        def parse_storage_choice(text: str) -> str:
            if text != EMBEDDED:
                if "://" not in text:
                    raise ValueError(f"must be {EMBEDDED}, or a URL that begins with https://")
                return readers.read_vault_url(text)
            if self.flags.check:
                find_openbao_binary()
            return ""

        url = self.dialogue.ask_setting(
            "--storage", question, parse_storage_choice, answer=self.flags.storage, default=EMBEDDED
        )
        if not url:
            return {EMBEDDED: {"path": str(places.storage_dir), "secret_file": str(places.storage_secret_file)}}
        role_question = (
            f"Role ID of the Vault AppRole, which needs the policy in {locate_shipped_config_file('vault-policy.hcl')}"
        )
        vault = {
            "url": url,
            "role_id": self.dialogue.ask_setting("VAULT_ROLE_ID", role_question, str),
            "secret_id": self.dialogue.ask_setting("VAULT_SECRET_ID", "Secret ID of the Vault AppRole", str),
            "secret_engine": "secret",
            "certificate_prefix": "certificates",
            "token_prefix": "tokens",
        }
        return {"vault": vault}

    def ask_server_dns_names(self) -> Sequence[str]:
        """Ask for the DNS names of this server. The answer may be empty."""
        question = (
            "DNS name of this server, such as acme.example.com. The server orders its own TLS certificate for this "
            "name, and uses the name in links and install commands (Enter: none)"
        )

        def parse_dns_names(text: str) -> Sequence[str]:
            return () if text.lower() in _EMPTY_ANSWERS else read_server_names(text.replace(",", " ").split())

        return self.dialogue.ask_setting(
            "--server-domain", question, parse_dns_names, answer=self.flags.names, default=""
        )

    def ask_heartbeat_settings(self) -> Settings:
        """Ask for the heartbeat URL if --heartbeat is set, and return the settings for the `common` section."""
        if not self.flags.heartbeat:
            return {}
        question = f"URL of the heartbeat monitor, or {readers.NO_HEARTBEAT_URL} to send no heartbeats"
        url = self.dialogue.ask_setting("HEARTBEAT_URL", question, readers.read_heartbeat_url)
        return {"heartbeat_url": url or readers.NO_HEARTBEAT_URL}

    def ask_dns_test_domain(self) -> str:
        """Ask for a domain for testing the DNS provider. An empty answer skips the test."""
        question = (
            "Domain for testing the DNS provider; a TXT record is created and deleted again (Enter: skip the test)"
        )
        return self.dialogue.ask_setting("--domain", question, str, answer=self.flags.domain, default="")

    def _validate_issuer_name(self, text: str) -> str:
        if re.search(r"[\s/]", text):
            raise ValueError("must not contain spaces or slashes, because the issuer name is used in URLs")
        if self.prefers_storage:
            check_new_issuer_name(text)
        return text

    def _validate_email_address(self, text: str) -> str:
        is_storable = IssuerConfig(name="", contact=text).has_valid_contacts
        if "@" not in text or (self.prefers_storage and not is_storable):
            raise ValueError("must be an email address")
        return text
