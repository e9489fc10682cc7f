"""What `init` takes from flags or asks, and the settings that follow. Each answer is checked before the next one."""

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
from acme_manager.cli.dialogue import Dialogue, NewKeyFlags, checked, prompt, yes_or_no
from acme_manager.cli.dns_commands import all_providers
from acme_manager.config import readers
from acme_manager.config.flag import flag
from acme_manager.config.model import VAULT_PKI, DnsConfig, IssuerConfig, read_names
from acme_manager.dns.lookup import Lookup
from acme_manager.dns.providers import ProviderInfo
from acme_manager.dns.registry import Registry
from acme_manager.domain.lookalikes import did_you_mean
from acme_manager.errors import IN_FILE, ConfigInvalid, IssuanceFailed, IssuerUnavailable, wrong_flag
from acme_manager.issuance.client import needs_binding
from acme_manager.proxies import variables_in
from acme_manager.setup.files import Places
from acme_manager.storage.embedded.program import find_binary

Settings = dict[str, Any]
HTTP, EMBEDDED = "http-01", "embedded"
_NONE = {"no", "none", ""}
_USUAL = {"RFC2136_TSIG_ALGORITHM": "hmac-sha256"}  # what BIND's tsig-keygen makes; without it, it is hmac-sha1
_FEW = 9  # variables to ask for one by one

CAS = {
    "letsencrypt": "https://acme-v02.api.letsencrypt.org/directory",
    "letsencrypt-staging": "https://acme-staging-v02.api.letsencrypt.org/directory",
    "zerossl": "https://acme.zerossl.com/v2/DV90",
    "google": "https://dv.acme-v02.api.pki.goog/directory",
    "sslcom": "https://acme.ssl.com/sslcom-dv-ecc",
    "actalis": "https://acme-api.actalis.com/acme/directory",
}
HOUSE_CA: Mapping[str, Settings] = {
    f"house-{role}": {
        "type": VAULT_PKI,
        "role": role,
        "description": f"the CA of the house, for {role}",
        "restricted": True,
    }
    for role in ("servers", "clients")
}
"""The issuers of one's own CA (services/issuers/house_ca.py)."""
WITH_BINDING = frozenset(CAS[name] for name in ("zerossl", "google", "sslcom", "actalis"))
"""Those that require an external account binding, as far as is known without asking them."""
_COMMON = frozenset({"acme", "api", "ca", "pki", "www"})  # parts of host names that say nothing


def read_ca(text: str) -> str:
    """Read a known name or the URL of a directory, and return the URL. Raises ValueError."""
    if text.lower() in CAS:
        return CAS[text.lower()]
    if "/" not in text:
        raise ValueError(f"must be {', '.join(CAS)}, or a URL that begins with https://{did_you_mean(text, CAS)}")
    return readers.https_url(text)


def name_for(url: str) -> str:
    """Return a name for a CA in the configuration and in requests."""
    known = next((name for name, one in CAS.items() if one == url), "")
    labels = re.findall(r"[a-z][a-z0-9-]+", urlsplit(url).hostname or "")[:-1]
    return known or next((label for label in labels if label not in _COMMON), "ca")


@attrs.frozen(kw_only=True, eq=False, repr=False)
class InitFlags(NewKeyFlags):
    """What `init` takes instead of asking. Secrets come from the environment or `-variables`."""

    contact: str = flag("contact", "", "E-mail address, as contact for the CA.")
    ca: str = flag("ca", "", f"The CA: {', '.join(CAS)}, or the URL of an ACME directory.")
    ca_bundle: str = flag("ca-bundle", "", "File with the root of a CA that is not public.")
    issuer: str = flag("issuer", "", "Name of the CA in config.yml and in requests.")
    eab_kid: str = flag("eab-kid", "", "Key ID for external account binding. The HMAC key is in EAB_HMAC.")
    challenge: str = flag("challenge", "", f"{HTTP}, or a DNS provider that -dns.list prints.")
    domain: str = flag("domain", "", "Domain to try the DNS provider with: a record is written, and removed again.")
    storage: str = flag(
        "storage",
        "",
        f"{EMBEDDED}, or the URL of a Vault or OpenBao. Its AppRole is in VAULT_ROLE_ID and VAULT_SECRET_ID.",
    )
    house_ca: bool = flag(
        "house-ca", False, "Also a CA of your own, in embedded storage: for mutual TLS, and for names outside of DNS."
    )
    names: str = flag(
        "names",
        "",
        "Domains under which people and programs reach this server, which gets a certificate for them; with commas.",
    )
    tls: bool = flag("tls", False, "Switch TLS on in an existing installation. Requests without it go on working.")
    variables: str = flag(
        "variables",
        "",
        "File with variables, one NAME=VALUE a line, in addition to those of the environment. -: standard input.",
    )
    start: bool = flag("start", False, "Start the new server without asking, if it is a service here.")
    check: bool = flag("check", True, "Check the answers with the CA and the DNS provider.")

    @property
    def tells(self) -> bool:
        """Whether any of them changes or tries something in an existing installation."""
        return self.about_ca or bool(self.names or self.tls or self.house_ca)

    @property
    def about_ca(self) -> bool:
        """Whether any of them is about a CA."""
        return any((self.contact, self.ca, self.ca_bundle, self.eab_kid, self.challenge, self.domain, self.variables))


@attrs.frozen(eq=False, repr=False)
class Questions:
    """The questions. What the flags say is not asked."""

    flags: InitFlags
    dialogue: Dialogue

    def issuer(self) -> str:
        """Return the name of the issuer that the flags are about; empty if they don't say. Raises ConfigInvalid."""
        if self.flags.issuer:
            return checked("-issuer", _name, self.flags.issuer)
        return checked("-ca", lambda text: name_for(read_ca(text)), self.flags.ca) if self.flags.ca else ""

    def contact(self) -> Settings:
        """Ask for the `contact` of an issuer."""
        question = "Your e-mail address, as contact for the CA"
        return {"contact": self.dialogue.ask("-contact", question, _address, answer=self.flags.contact)}

    def ca(self, old: Mapping[str, Any]) -> tuple[str, Settings]:
        """Ask for the CA, and return its name and settings. `old` are those that it has."""
        question = f"Which CA? {', '.join(CAS)}, or the URL of an ACME directory"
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
        """Return the CA that is meant, once it has answered; with `eab` if it requires a binding."""
        url = read_ca(text)
        bundle, name = self.flags.ca_bundle or old.get("ca_bundle", ""), self.flags.issuer or name_for(url)
        if url not in CAS.values() and self.dialogue.at_terminal and not old:
            bundle = bundle or prompt("-ca-bundle", "File with its root certificate, unless it is a public CA", str, "")
            name = self.flags.issuer or prompt("-issuer", "Its name in requests and in the web UI", _name, name)
        try:
            trusted = readers.certificates(str(Path(bundle).absolute())) if bundle else None
        except ValueError as error:
            raise ValueError(f"its root certificate (-ca-bundle={bundle}) {error}") from None
        issuer = IssuerConfig(name=name, ca_dir_url=url, ca_bundle=trusted)
        if not self.flags.check:
            return attrs.evolve(issuer, eab=url in WITH_BINDING)
        try:
            required = trio.run(needs_binding, issuer, self.dialogue.given)
        except (IssuanceFailed, IssuerUnavailable) as error:  # these advise on a file that is yet to be written
            said = str(error).replace(f" {IN_FILE}", "")
            error.args = (said.replace("its ca_dir_url", "-ca").replace("ca_bundle", "-ca-bundle"),)
            raise
        print(f"{url} answers.")
        return attrs.evolve(issuer, eab=required)

    def _binding(self) -> Settings:
        question = "This CA wants to know its customers (EAB). The key ID for ACME, from its portal"
        kid = self.dialogue.ask("-eab-kid", question, str, answer=self.flags.eab_kid)
        return {"kid": kid, "hmac": self.dialogue.ask("EAB_HMAC", "The HMAC key beside it", readers.base64url)}

    def challenge(self, variables: Mapping[str, str]) -> tuple[Settings, dict[str, str]]:
        """Ask for the challenge, and return it with further variables for it, besides those that are there."""
        registry = all_providers()
        question = (
            "How can the CA check your domains? http-01, or your DNS provider, such as cloudflare, ovh or rfc2136"
        )
        given = self.dialogue.given
        web = {name: value for name, value in variables_in(given).items() if name not in variables}
        choice = self.dialogue.ask(
            "-challenge",
            question,
            lambda text: None if text == HTTP else ProviderChoice(text, registry),
            answer=self.flags.challenge,
            default=HTTP,
        )
        if choice is None:
            print("Have port 80 of every domain pass /.well-known/acme-challenge/ on to port 8989 of this server.")
            print(f"The lines for nginx, Apache, HAProxy and Caddy are in {manual('http-01.md')}.")
            return {"http_challenge": "kvring"}, web
        found = {name: value for name, value in choice.found_in(given).items() if name not in variables}
        found |= self._complete(choice, {**variables, **found})
        if choice.others() and not choice.found_in({**variables, **found}):
            print(f"{choice.name} has no variables yet. It reads: {', '.join(choice.others())}")
        return {"dns_challenge": choice.name}, web | found

    def more_variables(self, provider: str, present: Mapping[str, str]) -> dict[str, str]:
        """Return those of -variables that a provider reads and that are not set yet, and name the others."""
        found = ProviderChoice(provider, all_providers()).found_in(self.dialogue.given)
        found = {name: value for name, value in found.items() if name not in os.environ}
        if kept := [name for name, value in found.items() if present.get(name, value) != value]:
            print(f"These are set already, and stay as they are: {', '.join(kept)}")
        return {name: value for name, value in found.items() if name not in present}

    def _complete(self, choice: ProviderChoice, environ: Mapping[str, str]) -> dict[str, str]:
        """Ask for the variables that are missing, and if nothing was set before, for those chosen of the others."""
        answers: dict[str, str] = {}
        others = [] if any(not one.startswith(_DNS) for one in choice.found_in(environ)) else choice.others()
        while True:
            try:
                choice.check({**environ, **answers})
            except ConfigInvalid as error:
                answers |= {one.where: self._variable(one.where, one.message) for one in error.complaints}
                continue
            if not others:
                return {name: value for name, value in answers.items() if value}
            answers |= {
                name: self._variable(name, "") for name in self._choose([one for one in others if one not in answers])
            }
            others = []

    def _choose(self, names: Sequence[str]) -> Sequence[str]:
        """Ask which variables to ask for, if there are many."""

        def read(text: str) -> list[str]:
            chosen = text.replace(",", " ").split()
            for one in chosen:
                if one not in names:
                    raise ValueError(f"{one} is not one of them{did_you_mean(one, names)}")
            return chosen

        if len(names) <= _FEW or not self.dialogue.at_terminal:
            return names
        question = f"Which of these variables do you need? {' '.join(names)} (names with blanks between; Enter: none)"
        return prompt("variables", question, read, "")

    def _variable(self, name: str, complaint: str) -> str:
        """Ask for a variable of the DNS provider. Without a complaint about it, it may be left out."""
        if self.dialogue.at_terminal:
            usual = _USUAL.get(name, "")
            meaning = complaint.replace("is not set; it must be ", "is ") or ("" if usual else "(Enter: none)")
            return prompt(name, f"{name} {meaning}".rstrip(), str, None if complaint else usual)
        if complaint:
            raise wrong_flag(name, complaint)
        return ""

    def house_ca(self, storage: Settings) -> Mapping[str, Settings]:
        """Ask whether there is to be a CA of one's own, and return its issuers. Only embedded storage can make one."""
        question = "Also a CA of your own, for mutual TLS and for names that DNS doesn't know?"
        wanted = EMBEDDED in storage and self.dialogue.ask(
            "-house-ca", question, yes_or_no, answer="yes" if self.flags.house_ca else "", default="no"
        )
        return HOUSE_CA if wanted else {}

    def storage(self, places: Places) -> Settings:
        """Ask for the storage."""
        question = "Where are certificates stored? embedded, or the URL of your Vault or OpenBao"

        def read(text: str) -> str:
            if text != EMBEDDED:
                if "://" not in text:
                    raise ValueError(f"must be {EMBEDDED}, or a URL that begins with https://")
                return readers.vault_url(text)
            if self.flags.check:
                find_binary()
            return ""

        url = self.dialogue.ask("-storage", question, read, answer=self.flags.storage, default=EMBEDDED)
        if not url:
            return {EMBEDDED: {"path": str(places.storage), "secret_file": str(places.secret)}}
        role = f"The role ID of an AppRole there, which needs the policy in {shipped('vault-policy.hcl')}"
        vault = {
            "url": url,
            "role_id": self.dialogue.ask("VAULT_ROLE_ID", role, str),
            "secret_id": self.dialogue.ask("VAULT_SECRET_ID", "A secret ID of it", str),
            "secret_engine": "secret",
            "certificate_prefix": "certificates",
            "token_prefix": "tokens",
        }
        return {"vault": vault}

    def names(self) -> Sequence[str]:
        """Ask under which names the server is reached; none is a good answer."""
        question = (
            "The name of this server, if it has one in DNS, such as acme.example.com: it gets a certificate for that"
            " (Enter: none)"
        )

        def read(text: str) -> Sequence[str]:
            return () if text.lower() in _NONE else read_names(text.replace(",", " ").split())

        return self.dialogue.ask("-names", question, read, answer=self.flags.names, default="")

    def domain(self) -> str:
        """Ask for a domain to try the DNS provider with; empty for none."""
        question = "A domain of yours to try this with: a TXT record is written, and removed again (Enter: later)"
        return self.dialogue.ask("-domain", question, str, answer=self.flags.domain, default="")


def _name(text: str) -> str:
    if re.search(r"[\s/]", text):
        raise ValueError("must have no spaces or slashes: it is part of URLs")
    return text


def _address(text: str) -> str:
    if "@" not in text:
        raise ValueError("must be an e-mail address")
    return text


_DNS = "ACME_MANAGER_DNS_"


@attrs.frozen
class ProviderChoice:
    """A provider, by its name in `dns_challenge`. Raises InvalidRequest if there is none of that name."""

    name: str
    registry: Registry
    _lookup: Lookup = attrs.field(factory=lambda: Lookup(DnsConfig()))

    def __attrs_post_init__(self) -> None:
        with suppress(ConfigInvalid):  # it exists, and lacks its variables
            self.check({})

    def check(self, environ: Mapping[str, str]) -> None:
        """Raise ConfigInvalid if variables are missing or wrong."""
        self.registry.check(self.name, environ, self._lookup)

    def found_in(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Return the variables that are meant for the provider, or for our own look-ups."""
        known = [variable for info in self._infos().values() for variable in info.own]
        names = {*known, *(f"{one}_FILE" for one in known)}
        return {name: value for name, value in environ.items() if value and (name in names or name.startswith(_DNS))}

    def others(self) -> list[str]:
        """Return the variables that may be needed although the provider does not say so; without times.

        The shipped providers say what they need. What others have beyond that differs from user to user.
        """
        for source, info in self._infos().items():
            plain = [one for one in info.own if one not in info.times and not one.endswith("_DNS_TIMEOUT")]
            if plain:
                return [] if source == "shipped" else plain
        return []

    def _infos(self) -> dict[str, ProviderInfo]:
        infos = [(source.name, one) for source in self.registry.sources for one in source.providers()]
        return {source: one for source, one in infos if one.name == self.name}
