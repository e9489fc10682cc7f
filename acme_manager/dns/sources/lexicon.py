"""The DNS providers of the optional library dns-lexicon."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Mapping
from functools import cache
from importlib.resources import files

import attrs
import msgspec
from typing_extensions import override

from acme_manager.build import how_to_add
from acme_manager.dns.lego_providers import LegoProvider, lego_providers, own_timing, own_variables
from acme_manager.dns.lookup import Lookup
from acme_manager.dns.propagation import Timing
from acme_manager.dns.providers import (
    COMMON,
    PatientProvider,
    ProviderVariables,
    cause_of,
)
from acme_manager.dns.sources.base import LibrarySource, web_variables
from acme_manager.errors import Complaint, ConfigInvalid

# The names and options of the providers are in data/lexicon_providers.txt.


class Option(msgspec.Struct, frozen=True):
    """A lexicon option, and the variable that sets it."""

    variable: str
    name: str
    more: str = ""  # a second option, which gets the part of the value after the first comma
    needed: bool = True
    transform: str = ""


class LexiconProvider(msgspec.Struct, frozen=True, kw_only=True):
    """A lexicon provider, by its name in `dns_challenge`. Without options, it takes lexicon's own variables."""

    name: str
    lexicon: str  # lexicon's name for the provider
    options: tuple[Option, ...] = ()
    own: tuple[str, ...] = ()  # lexicon's own variables
    fixed: Mapping[str, str] = {}  # options with constant values

    @property
    def accepted(self) -> tuple[str, ...]:
        """The variables that the provider accepts, either lego's or lexicon's."""
        return tuple(option.variable for option in self.options) or self.own

    @property
    def _prefix(self) -> str:
        return f"LEXICON_{self.lexicon.upper()}_"

    def environment(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Return the environment for lexicon. Raises ConfigInvalid for missing or unsupported variables."""
        env = {"LEXICON_PROVIDER": self.lexicon}
        if not self.options:
            return env | self._native(environ)
        settings = ProviderVariables(environ, "")
        lego = lego_providers().get(self.name)
        if lego:
            self._refuse_others(lego, environ)
            ttl = settings.text(f"{lego.prefixes[0]}_TTL")
            if ttl:
                env["LEXICON_TTL"] = ttl
        required_options: dict[str, str] = {}
        for option in self.options:
            value = next(filter(None, map(settings.text, _spellings(lego, option.variable))), "")
            if option.needed:
                required_options.setdefault(option.name, option.variable)
            for name, text in _read(option, value).items():
                env.setdefault(self._prefix + name.upper(), text)
        for name, variable in required_options.items():
            if self._prefix + name.upper() not in env:
                settings.complain(variable, "is not set in the server's environment or .env file")
        settings.check(f"DNS provider {self.name}")
        return env | {self._prefix + name.upper(): text for name, text in self.fixed.items()}

    def _native(self, environ: Mapping[str, str]) -> dict[str, str]:
        env = {name: value for name, value in environ.items() if value and name.startswith(self._prefix)}
        if not env:
            raise ConfigInvalid(
                f"DNS provider {self.name}",
                [Complaint(self.own[0], "is not set in the server's environment or .env file")],
            )
        return env

    def _refuse_others(self, lego: LegoProvider, environ: Mapping[str, str]) -> None:
        """Reject variables that lego supports and lexicon does not, instead of silently ignoring them."""
        supported = {name for option in self.options for name in _spellings(lego, option.variable)}
        errors = [
            Complaint(
                name,
                f"is supported only by lego, an optional DNS library, but this provider currently uses the lexicon "
                f"library. Remove the variable, or install lego on this server: {how_to_add('lego')}",
            )
            for name in sorted(own_variables(lego, environ))
            if name.removesuffix("_FILE") not in supported and name not in supported and not name.endswith(COMMON)
        ]
        if errors:
            raise ConfigInvalid(f"DNS provider {self.name}", errors)


def _spellings(lego: LegoProvider | None, variable: str) -> tuple[str, ...]:
    return lego.spellings(variable) if lego else (variable,)


def _read(option: Option, value: str) -> dict[str, str]:
    if not value:
        return {}
    if option.more:
        first, _, second = value.partition(",")
        return {option.name: first.strip(), option.more: second.strip()}
    if option.transform == "base64":
        return {option.name: f"base64::{b64encode(value.encode()).decode('ascii')}"}
    return {option.name: value}


@cache
def lexicon_providers() -> Mapping[str, LexiconProvider]:
    """Return all providers, by the names that `dns_challenge` uses."""
    text = (files("acme_manager.dns") / "data" / "lexicon_providers.txt").read_text(encoding="ascii")
    lines = (line.split() for line in text.splitlines() if line and not line.startswith("#"))
    providers = {fields[0]: _lexicon_provider(*fields) for fields in lines}
    return providers | {
        alias: providers[lego.name] for alias, lego in lego_providers().items() if lego.name in providers
    }


def _lexicon_provider(name: str, lexicon: str, *words: str) -> LexiconProvider:
    fixed = dict(field[1:].split("=") for field in words if field.startswith(":"))
    options = tuple(_option(field) for field in words if "=" in field and not field.startswith(":"))
    native_variables = tuple(field for field in words if "=" not in field)
    return LexiconProvider(name=name, lexicon=lexicon, options=options, own=native_variables, fixed=fixed)


def _option(word: str) -> Option:
    variable, option = word.split("=")
    option, _, transform = option.partition(":")
    name, _, second_name = option.partition(",")
    return Option(variable, name.removesuffix("?"), second_name, needed=not name.endswith("?"), transform=transform)


@attrs.frozen
class LexiconSource(LibrarySource):
    """The providers of dns-lexicon, if the extra is installed. They are used for names that lego does not supply."""

    name = "lexicon"
    module = "lexicon"
    all = lexicon_providers

    @override
    def provider(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider | None:
        lexicon = lexicon_providers().get(name) if self.installed else None
        if lexicon is None:
            return None
        lego = lego_providers().get(name)
        env = web_variables(environ) | lexicon.environment(environ)
        timing = own_timing(lego, environ) if lego else Timing()
        return self._provider(self.name, env, timing, lookup, locks=self.locks, cause_of=cause_of)
