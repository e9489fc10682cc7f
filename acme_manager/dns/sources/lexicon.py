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

# dns-lexicon's providers by name, and how their options are set. The data is in data/lexicon_providers.txt.


class Option(msgspec.Struct, frozen=True):
    """An option of lexicon, and the variable that sets it. With `more`, the value is split at its comma."""

    variable: str
    name: str
    more: str = ""
    needed: bool = True
    transform: str = ""


class LexiconProvider(msgspec.Struct, frozen=True, kw_only=True):
    """A lexicon provider, by its name in `dns_challenge`. Without options, it takes lexicon's own variables."""

    name: str
    lexicon: str
    options: tuple[Option, ...] = ()
    own: tuple[str, ...] = ()  # lexicon's own variables
    fixed: Mapping[str, str] = {}

    @property
    def accepted(self) -> tuple[str, ...]:
        """The variables that it accepts, either lego's or lexicon's."""
        return tuple(option.variable for option in self.options) or self.own

    @property
    def _prefix(self) -> str:
        return f"LEXICON_{self.lexicon.upper()}_"

    def environment(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Return lexicon's environment. Raises ConfigInvalid for variables that are missing or that it can't use."""
        env = {"LEXICON_PROVIDER": self.lexicon}
        if not self.options:
            return env | self._native(environ)
        settings = ProviderVariables(environ, "")
        lego = lego_providers().get(self.name)
        if lego:
            self._refuse_others(lego, environ)
            ttl = settings.text(f"{lego.prefixes[0]}_TTL")
            env |= {"LEXICON_TTL": ttl} if ttl else {}
        wanted: dict[str, str] = {}
        for option in self.options:
            value = next(filter(None, map(settings.text, _spellings(lego, option.variable))), "")
            if option.needed:
                wanted.setdefault(option.name, option.variable)
            for name, text in _read(option, value).items():
                env.setdefault(self._prefix + name.upper(), text)
        for name, variable in wanted.items():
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
        mine = {name for option in self.options for name in _spellings(lego, option.variable)}
        others = [
            Complaint(
                name,
                f"is supported only by lego, an optional DNS library, but this provider currently uses the lexicon "
                f"library. Remove the variable, or install lego on this server: {how_to_add('lego')}",
            )
            for name in sorted(own_variables(lego, environ))
            if name.removesuffix("_FILE") not in mine and name not in mine and not name.endswith(COMMON)
        ]
        if others:
            raise ConfigInvalid(f"DNS provider {self.name}", others)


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
    found = {words[0]: _lexicon_provider(*words) for words in lines}
    return found | {also: found[one.name] for also, one in lego_providers().items() if one.name in found}


def _lexicon_provider(name: str, lexicon: str, *words: str) -> LexiconProvider:
    fixed = dict(word[1:].split("=") for word in words if word.startswith(":"))
    options = tuple(_option(word) for word in words if "=" in word and not word.startswith(":"))
    own = tuple(word for word in words if "=" not in word)
    return LexiconProvider(name=name, lexicon=lexicon, options=options, own=own, fixed=fixed)


def _option(word: str) -> Option:
    variable, option = word.split("=")
    option, _, transform = option.partition(":")
    name, _, more = option.partition(",")
    return Option(variable, name.removesuffix("?"), more, needed=not name.endswith("?"), transform=transform)


@attrs.frozen
class LexiconSource(LibrarySource):
    """dns-lexicon's providers, for those that lego lacks, if the extra is installed."""

    name, module, all = "lexicon", "lexicon", lexicon_providers

    @override
    def provider(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider | None:
        lexicon = lexicon_providers().get(name) if self.installed else None
        if lexicon is None:
            return None
        lego = lego_providers().get(name)
        env = web_variables(environ) | lexicon.environment(environ)
        timing = own_timing(lego, environ) if lego else Timing()
        return self._provider(self.name, env, timing, lookup, locks=self.locks, cause_of=cause_of)
