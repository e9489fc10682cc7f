"""The flags and questions of `init`, and the settings derived from them. Each answer is validated immediately."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import attrs
import trio

from acme_manager.build import manual, shipped
from acme_manager.cli.dns_commands import all_providers
from acme_manager.cli.prompts import Dialogue, NewKeyFlags, checked, prompt, yes_or_no
from acme_manager.config import readers
from acme_manager.config.flag_types import flag
from acme_manager.config.model import VAULT_PKI, DnsConfig, IssuerConfig, read_names
from acme_manager.dns.lookup import Lookup
from acme_manager.dns.providers import ProviderInfo
from acme_manager.dns.registry import Registry
from acme_manager.domain.confusables import did_you_mean
from acme_manager.domain.http_challenge import BUILTIN
from acme_manager.errors import IN_FILE, ConfigInvalid, IssuanceFailed, IssuerUnavailable, wrong_flag
from acme_manager.issuance.client import needs_binding
from acme_manager.net.proxy_config import variables_in
from acme_manager.setup.files import Places
from acme_manager.storage.embedded.program import find_binary

Settings = dict[str, Any]
HTTP = "http-01"
EMBEDDED = "embedded"
_NONE = {"no", "none", ""}
_USUAL = {"RFC2136_TSIG_ALGORITHM": "hmac-sha256"}  # tsig-keygen's default; unset means hmac-sha1
_FEW = 9  # with more variables, the user first selects which to set

CAS = {
    "letsencrypt": "https://acme-v02.api.letsencrypt.org/directory",
    "letsencrypt-staging": "https://acme-staging-v02.api.letsencrypt.org/directory",
    "zerossl": "https://acme.zerossl.com/v2/DV90",
    "google": "https://dv.acme-v02.api.pki.goog/directory",
    "sslcom": "https://acme.ssl.com/sslcom-dv-ecc",
    "actalis": "https://acme-api.actalis.com/acme/directory",
}
_PRIVATE_ISSUERS = {"servers": "private-server", "clients": "private-client"}
"""The names of the private CA's issuers, by role (services/private_ca/builtin_ca.py)."""
_HOUSE_ISSUERS = {"servers": "house-servers", "clients": "house-clients"}  # with -house-ca
WITH_BINDING = frozenset(CAS[name] for name in ("zerossl", "google", "sslcom", "actalis"))
"""The CAs known to require External Account Binding. Used when the CA is not contacted."""
_COMMON = frozenset({"acme", "api", "ca", "pki", "www"})  # unsuitable as issuer names


def read_ca(text: str) -> str:
    """Return the ACME directory URL for the name of a well-known CA, or for a URL. Raises ValueError."""
    if text.lower() in CAS:
        return CAS[text.lower()]
    if "/" not in text:
        raise ValueError(f"must be {', '.join(CAS)}, or a URL that begins with https://{did_you_mean(text, CAS)}")
    return readers.https_url(text)


def name_for(url: str) -> str:
    """Return the default issuer name for a CA, as used in the configuration and in API requests."""
    well_known_name = next((name for name, ca_url in CAS.items() if ca_url == url), "")
    labels = re.findall(r"[a-z][a-z0-9-]+", urlsplit(url).hostname or "")[:-1]
    return well_known_name or next((label for label in labels if label not in _COMMON), "ca")


@attrs.frozen(kw_only=True, eq=False, repr=False)
class InitFlags(NewKeyFlags):
    """The flags of `init`, which replace its questions. Secrets come from the environment or `-variables`."""

    contact: str = flag("contact", "", "Contact email address for the account at the CA.")
    ca: str = flag("ca", "", f"ACME CA to use: {', '.join(CAS)}, or the URL of an ACME directory.")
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
        "challenge", "", f"Domain validation method: {HTTP}, or a DNS provider from 'acme-manager-server -dns.list'."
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
    house_ca: bool = flag(
        "house-ca",
        False,
        "Create a private CA, as -private-ca does, but name the issuers house-servers and house-clients. "
        "Only needed if your setup already uses these names.",
        common=False,
    )
    names: str = flag(
        "names",
        "",
        "Comma-separated DNS names of this server. The server orders its own TLS certificate for them.",
    )
    tls: bool = flag("tls", False, "Enable TLS in an existing installation. Plain HTTP requests keep working.")
    variables: str = flag(
        "variables",
        "",
        "File with additional environment variables, one NAME=VALUE per line. '-' reads standard input.",
    )
    start: bool = flag("start", False, "Start the systemd service after the setup, without asking for confirmation.")
    check: bool = flag(
        "check", True, "Test the settings against the CA, storage and the DNS provider. -check=false skips the tests."
    )

    @property
    def tells(self) -> bool:
        """Whether any flag changes or tests an existing installation."""
        return self.about_ca or bool(self.names or self.tls or self.wants_private_ca)

    @property
    def wants_private_ca(self) -> bool:
        """Whether -private-ca or its older form -house-ca is set."""
        return self.private_ca or self.house_ca

    @property
    def private_issuers(self) -> Mapping[str, Settings]:
        """The settings of the private CA's issuers, by name."""
        names = _HOUSE_ISSUERS if self.house_ca else _PRIVATE_ISSUERS
        return {
            name: {"type": VAULT_PKI, "role": role, "description": f"Private CA for {role}", "restricted": True}
            for role, name in names.items()
        }

    @property
    def about_ca(self) -> bool:
        """Whether any flag concerns an issuer."""
        return any((self.contact, self.ca, self.ca_bundle, self.eab_kid, self.challenge, self.domain, self.variables))


@attrs.frozen(eq=False, repr=False)
class Questions:
    """Asks the questions of `init`, skipping each question that a flag answers."""

    flags: InitFlags
    dialogue: Dialogue

    def issuer(self) -> str:
        """Return the issuer name from -issuer or -ca, or an empty string if neither is set. Raises ConfigInvalid."""
        if self.flags.issuer:
            return checked("-issuer", _name, self.flags.issuer)
        return checked("-ca", lambda text: name_for(read_ca(text)), self.flags.ca) if self.flags.ca else ""

    def contact(self) -> Settings:
        """Ask for the `contact` of an issuer."""
        question = "Contact email address for your account at the CA"
        return {"contact": self.dialogue.ask("-contact", question, _address, answer=self.flags.contact)}

    def ca(self, old: Mapping[str, Any]) -> tuple[str, Settings]:
        """Ask for the CA, and return the issuer name and settings. `current` has the issuer's existing settings."""
        question = f"Which CA should issue your certificates? {', '.join(CAS)}, or the URL of an ACME directory"
        answer = self.flags.ca or old.get("ca_dir_url", "")
        issuer = self.dialogue.ask(
            "-ca", question, lambda text: self._issuer(text, old), answer=answer, default="letsencrypt"
        )
        settings: Settings = {"ca_dir_url": issuer.ca_dir_url}
        if issuer.ca_bundle:
            settings["ca_bundle"] = str(issuer.ca_bundle)
        if self.flags.eab_kid or (issuer.eab and not (old.get("hmac") and old["ca_dir_url"] == issuer.ca_dir_url)):
            settings |= {"eab": True, **self._binding()}
        return issuer.name, settings

    def _issuer(self, text: str, old: Mapping[str, Any]) -> IssuerConfig:
        """Return the issuer for a CA, with `eab` set if it requires EAB. Contacts the CA unless -check=false is set."""
        url = read_ca(text)
        bundle = self.flags.ca_bundle or old.get("ca_bundle", "")
        name = self.flags.issuer or name_for(url)
        if url not in CAS.values() and self.dialogue.at_terminal and not old:
            bundle = bundle or prompt(
                "-ca-bundle",
                "File with the root certificate of the CA's HTTPS endpoint (Enter: use the system's trust store)",
                str,
                "",
            )
            name = self.flags.issuer or prompt(
                "-issuer", "Issuer name for this CA, used in API requests and in the web UI", _name, name
            )
        try:
            trusted_bundle = readers.certificates(str(Path(bundle).absolute())) if bundle else None
        except ValueError as error:
            raise ValueError(f"the CA's root certificate (-ca-bundle={bundle}) {error}") from None
        issuer = IssuerConfig(name=name, ca_dir_url=url, ca_bundle=trusted_bundle)
        if not self.flags.check:
            return attrs.evolve(issuer, eab=url in WITH_BINDING)
        try:
            requires_eab = trio.run(needs_binding, issuer, self.dialogue.given)
        except (IssuanceFailed, IssuerUnavailable) as error:  # name the flags: config.yml doesn't exist yet
            message = str(error).replace(f" {IN_FILE}", "")
            error.args = (message.replace("its ca_dir_url", "-ca").replace("ca_bundle", "-ca-bundle"),)
            raise
        print(f"The ACME directory {url} is reachable.")
        return attrs.evolve(issuer, eab=requires_eab)

    def _binding(self) -> Settings:
        question = "This CA requires External Account Binding (EAB). Enter the EAB key ID from the CA's portal"
        kid = self.dialogue.ask("-eab-kid", question, str, answer=self.flags.eab_kid)
        return {
            "kid": kid,
            "hmac": self.dialogue.ask("EAB_HMAC", "EAB HMAC key from the CA's portal", readers.base64url),
        }

    def challenge(self, variables: Mapping[str, str]) -> tuple[Settings, dict[str, str]]:
        """Ask for the challenge type, and return its settings and the variables to add to `existing_variables`."""
        registry = all_providers()
        question = (
            "How should the CA validate your domains? http-01, or your DNS provider, such as cloudflare, ovh or rfc2136"
        )
        provided_variables = self.dialogue.given
        proxy_variables = {
            name: value for name, value in variables_in(provided_variables).items() if name not in variables
        }
        provider = self.dialogue.ask(
            "-challenge",
            question,
            lambda text: None if text == HTTP else ProviderChoice(text, registry),
            answer=self.flags.challenge,
            default=HTTP,
        )
        if provider is None:
            print(
                "For HTTP-01, proxy /.well-known/acme-challenge/ on port 80 of each domain to this server's port 8989."
            )
            print(
                "Configuration examples for nginx, Apache, HAProxy and Caddy are in "
                f"{manual('certificates/http-01.md')}."
            )
            return {"http_challenge": BUILTIN}, proxy_variables
        new_variables = {
            name: value for name, value in provider.found_in(provided_variables).items() if name not in variables
        }
        new_variables |= self._complete(provider, {**variables, **new_variables})
        if provider.others() and not provider.found_in({**variables, **new_variables}):
            print(
                f"{provider.name} has no credentials yet. In .env, set the variables that your authentication method "
                f"needs: {', '.join(provider.others())}"
            )
        return {"dns_challenge": provider.name}, proxy_variables | new_variables

    def more_variables(self, provider: str, present: Mapping[str, str]) -> dict[str, str]:
        """Return the provider's variables from -variables that are not set yet. Print the names of conflicting ones."""
        provided_variables = ProviderChoice(provider, all_providers()).found_in(self.dialogue.given)
        provided_variables = {name: value for name, value in provided_variables.items() if name not in os.environ}
        conflicting = [name for name, value in provided_variables.items() if present.get(name, value) != value]
        if conflicting:
            print(f"These variables are already set in .env, and were not changed: {', '.join(conflicting)}")
        return {name: value for name, value in provided_variables.items() if name not in present}

    def _complete(self, choice: ProviderChoice, environ: Mapping[str, str]) -> dict[str, str]:
        """Ask for the provider's missing variables. If none of its variables was set, also offer the optional ones."""
        answers: dict[str, str] = {}
        optional_names = [] if any(not name.startswith(_DNS) for name in choice.found_in(environ)) else choice.others()
        while True:
            try:
                choice.check({**environ, **answers})
            except ConfigInvalid as error:
                answers |= {
                    validation_error.where: self._variable(validation_error.where, validation_error.message)
                    for validation_error in error.complaints
                }
                continue
            if not optional_names:
                return {name: value for name, value in answers.items() if value}
            selected_names = self._choose([name for name in optional_names if name not in answers])
            answers |= {name: self._variable(name, "") for name in selected_names}
            optional_names = []

    def _choose(self, names: Sequence[str]) -> Sequence[str]:
        """Return the variables to prompt for. If there are many, let the user select them."""

        def parse_selected_names(text: str) -> list[str]:
            chosen = text.replace(",", " ").split()
            for name in chosen:
                if name not in names:
                    raise ValueError(f"{name} is not one of the listed variables{did_you_mean(name, names)}")
            return chosen

        if len(names) <= _FEW or not self.dialogue.at_terminal:
            return names
        question = f"Which of these variables do you need? {' '.join(names)} (separate with spaces; Enter: none)"
        return prompt("variables", question, parse_selected_names, "")

    def _variable(self, name: str, complaint: str) -> str:
        """Ask for a variable of the DNS provider. The variable is optional if `error_message` is empty."""
        if self.dialogue.at_terminal:
            suggested_value = _USUAL.get(name, "")
            expected = complaint.partition("; it must be ")[2]
            meaning = f"is {expected}" if expected else complaint
            if not meaning and not suggested_value:
                meaning = "(Enter: none)"
            return prompt(name, f"{name} {meaning}".rstrip(), str, None if complaint else suggested_value)
        if complaint:
            raise wrong_flag(name, complaint)
        return ""

    def private_ca(self, storage: Settings) -> Mapping[str, Settings]:
        """Ask whether to create a private CA, and return its issuers. Only embedded storage can create one."""
        if EMBEDDED not in storage:
            return {}
        question = "Also create a private CA, for mutual TLS and internal names? (yes or no)"
        answer = "yes" if self.flags.wants_private_ca else ""
        if not self.dialogue.ask("-private-ca", question, yes_or_no, answer=answer, default="no"):
            return {}
        return self.flags.private_issuers

    def storage(self, places: Places) -> Settings:
        """Ask for the storage backend, and return the `storage` section of the configuration."""
        question = "Where should certificates be stored? embedded (built in), or the URL of your Vault or OpenBao"

        def parse_storage_choice(text: str) -> str:
            if text != EMBEDDED:
                if "://" not in text:
                    raise ValueError(f"must be {EMBEDDED}, or a URL that begins with https://")
                return readers.vault_url(text)
            if self.flags.check:
                find_binary()
            return ""

        url = self.dialogue.ask("-storage", question, parse_storage_choice, answer=self.flags.storage, default=EMBEDDED)
        if not url:
            return {EMBEDDED: {"path": str(places.storage), "secret_file": str(places.secret)}}
        role_question = f"Role ID of the Vault AppRole, which needs the policy in {shipped('vault-policy.hcl')}"
        vault = {
            "url": url,
            "role_id": self.dialogue.ask("VAULT_ROLE_ID", role_question, str),
            "secret_id": self.dialogue.ask("VAULT_SECRET_ID", "Secret ID of the Vault AppRole", str),
            "secret_engine": "secret",
            "certificate_prefix": "certificates",
            "token_prefix": "tokens",
        }
        return {"vault": vault}

    def names(self) -> Sequence[str]:
        """Ask for the DNS names of this server. The answer may be empty."""
        question = (
            "DNS name of this server, such as acme.example.com. The server orders its own TLS certificate for this name"
            " (Enter: none)"
        )

        def parse_dns_names(text: str) -> Sequence[str]:
            return () if text.lower() in _NONE else read_names(text.replace(",", " ").split())

        return self.dialogue.ask("-names", question, parse_dns_names, answer=self.flags.names, default="")

    def domain(self) -> str:
        """Ask for a domain for testing the DNS provider. An empty answer skips the test."""
        question = (
            "Domain for testing the DNS provider; a TXT record is created and deleted again (Enter: skip the test)"
        )
        return self.dialogue.ask("-domain", question, str, answer=self.flags.domain, default="")


def _name(text: str) -> str:
    if re.search(r"[\s/]", text):
        raise ValueError("must not contain spaces or slashes, because the issuer name is used in URLs")
    return text


def _address(text: str) -> str:
    if "@" not in text:
        raise ValueError("must be an email address")
    return text


_DNS = "ACME_MANAGER_DNS_"


@attrs.frozen
class ProviderChoice:
    """A DNS provider, selected by its `dns_challenge` name. Raises InvalidRequest if the name is unknown."""

    name: str
    registry: Registry
    _lookup: Lookup = attrs.field(factory=lambda: Lookup(DnsConfig()))

    def __attrs_post_init__(self) -> None:
        with suppress(ConfigInvalid):  # the provider exists; only its variables are missing
            self.check({})

    def check(self, environ: Mapping[str, str]) -> None:
        """Raise ConfigInvalid if variables are missing or wrong."""
        self.registry.check(self.name, environ, self._lookup)

    def found_in(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Return the variables in `environ` that configure the provider or ACME Manager's own DNS lookups."""
        provider_variables = [variable for info in self._infos().values() for variable in info.own]
        names = {*provider_variables, *(f"{variable}_FILE" for variable in provider_variables)}
        return {name: value for name, value in environ.items() if value and (name in names or name.startswith(_DNS))}

    def others(self) -> list[str]:
        """Return the variables that may be needed although the provider doesn't require them, except timing settings.

        Shipped providers declare all that they need. For other providers, the needed variables differ between users.
        """
        for source, info in self._infos().items():
            variables = [
                variable
                for variable in info.own
                if variable not in info.times and not variable.endswith("_DNS_TIMEOUT")
            ]
            if variables:
                return [] if source == "shipped" else variables
        return []

    def _infos(self) -> dict[str, ProviderInfo]:
        infos = [(source.name, info) for source in self.registry.sources for info in source.providers()]
        return {source: info for source, info in infos if info.name == self.name}
