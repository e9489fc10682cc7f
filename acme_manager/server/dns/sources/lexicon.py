"""The DNS providers of the optional library dns-lexicon."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterable, Mapping
from functools import cache
from importlib.resources import files
from importlib.util import find_spec

import attrs
import msgspec
from typing_extensions import override

from acme_manager.common.build import format_install_command
from acme_manager.common.errors import ConfigInvalid, ValidationError
from acme_manager.server.dns.lego_providers import (
    LegoProviderSpec,
    collect_provider_variables,
    load_lego_providers,
    read_propagation_timing,
)
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.propagation import PropagationTiming
from acme_manager.server.dns.providers import (
    TIMING_VARIABLE_SUFFIXES,
    DnsProviderInfo,
    DnsProviderWithTiming,
    ProviderVariableReader,
    classify_provider_error,
)
from acme_manager.server.dns.sources.base import LibraryProviderSource, get_http_plugin_variables

# The names and options of the providers are in data/lexicon_providers.txt.

_REQUIRED_MODULES = {"route53": "boto3", "tencentcloud": "tencentcloud", "oraclecloud": "oci", "ibmcloud": "SoftLayer"}
"""The providers of lego that lexicon can run only with an additional module, which no lock file installs."""


class LexiconOption(msgspec.Struct, frozen=True):
    """A lexicon option, and the variable that sets it."""

    variable: str
    name: str
    more: str = ""  # a second option, which gets the part of the value after the first comma
    needed: bool = True
    transform: str = ""


class LexiconProviderSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A lexicon provider, by its name in `dns_challenge`. Without options, it takes lexicon's own variables."""

    name: str
    lexicon: str  # lexicon's name for the provider
    options: tuple[LexiconOption, ...] = ()
    own: tuple[str, ...] = ()  # lexicon's own variables
    fixed: Mapping[str, str] = {}  # options with constant values

    @property
    def accepted_variables(self) -> tuple[str, ...]:
        """The variables that the provider accepts, either lego's or lexicon's."""
        return tuple(option.variable for option in self.options) or self.own

    @property
    def _variable_prefix(self) -> str:
        return f"LEXICON_{self.lexicon.upper()}_"

    def build_environment(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Return the environment for lexicon. Raises ConfigInvalid for missing or unsupported variables."""
        env = {"LEXICON_PROVIDER": self.lexicon}
        if not self.options:
            return env | self._collect_native_variables(environ)
        settings = ProviderVariableReader(environ, "")
        lego = load_lego_providers().get(self.name)
        if lego:
            self._reject_lego_only_variables(lego, environ)
            ttl = lego.read_ttl(environ)
            if ttl:
                env["LEXICON_TTL"] = str(ttl)
        required_options: dict[str, str] = {}
        for option in self.options:
            value = next(filter(None, map(settings.read_string, _get_variable_spellings(lego, option.variable))), "")
            if option.needed:
                required_options.setdefault(option.name, option.variable)
            for name, text in _convert_option_value(option, value).items():
                env.setdefault(self._variable_prefix + name.upper(), text)
        for name, variable in required_options.items():
            if self._variable_prefix + name.upper() not in env:
                settings.add_error(variable, "is not set in the server's environment or .env file")
        settings.raise_if_invalid(f"DNS provider {self.name}")
        return env | {self._variable_prefix + name.upper(): text for name, text in self.fixed.items()}

    def _collect_native_variables(self, environ: Mapping[str, str]) -> dict[str, str]:
        env = {name: value for name, value in environ.items() if value and name.startswith(self._variable_prefix)}
        if not env:
            raise ConfigInvalid(
                f"DNS provider {self.name}",
                [ValidationError(self.own[0], "is not set in the server's environment or .env file")],
            )
        return env

    def _reject_lego_only_variables(self, lego: LegoProviderSpec, environ: Mapping[str, str]) -> None:
        """Reject variables that lego supports and lexicon does not, instead of silently ignoring them."""
        supported = {name for option in self.options for name in _get_variable_spellings(lego, option.variable)}
        errors = [
            ValidationError(
                name,
                f"is supported only by lego, an optional DNS library, but this provider currently uses the lexicon "
                f"library. Remove the variable, or install lego on this server: {format_install_command('lego')}",
            )
            for name in sorted(collect_provider_variables(lego, environ))
            if name.removesuffix("_FILE") not in supported
            and name not in supported
            and not name.endswith(TIMING_VARIABLE_SUFFIXES)
        ]
        if errors:
            raise ConfigInvalid(f"DNS provider {self.name}", errors)


def _get_variable_spellings(lego: LegoProviderSpec | None, variable: str) -> tuple[str, ...]:
    return lego.get_variable_spellings(variable) if lego else (variable,)


def _convert_option_value(option: LexiconOption, value: str) -> dict[str, str]:
    if not value:
        return {}
    if option.more:
        first, _, second = value.partition(",")
        return {option.name: first.strip(), option.more: second.strip()}
    if option.transform == "base64":
        return {option.name: f"base64::{b64encode(value.encode()).decode('ascii')}"}
    return {option.name: value}


@cache
def load_lexicon_providers() -> Mapping[str, LexiconProviderSpec]:
    """Return all providers, by the names that `dns_challenge` uses."""
    text = (files("acme_manager.server.dns") / "data" / "lexicon_providers.txt").read_text(encoding="ascii")
    lines = (line.split() for line in text.splitlines() if line and not line.startswith("#"))
    providers = {fields[0]: _parse_provider_line(*fields) for fields in lines}
    return providers | {
        alias: providers[lego.name] for alias, lego in load_lego_providers().items() if lego.name in providers
    }


def _parse_provider_line(name: str, lexicon_name: str, *fields: str) -> LexiconProviderSpec:
    fixed = dict(field[1:].split("=") for field in fields if field.startswith(":"))
    options = tuple(_parse_option_field(field) for field in fields if "=" in field and not field.startswith(":"))
    native_variables = tuple(field for field in fields if "=" not in field)
    return LexiconProviderSpec(name=name, lexicon=lexicon_name, options=options, own=native_variables, fixed=fixed)


def _parse_option_field(field: str) -> LexiconOption:
    variable, option = field.split("=")
    option, _, transform = option.partition(":")
    name, _, second_name = option.partition(",")
    return LexiconOption(
        variable, name.removesuffix("?"), second_name, needed=not name.endswith("?"), transform=transform
    )


@attrs.frozen
class LexiconProviderSource(LibraryProviderSource):
    """The providers of dns-lexicon, if the extra is installed. They are used for names that lego does not supply."""

    name = "lexicon"
    module = "lexicon"
    load_providers = load_lexicon_providers

    @override
    def list_providers(self) -> Iterable[DnsProviderInfo]:
        for info in super().list_providers():
            required_module = _REQUIRED_MODULES.get(info.same_as or info.name)
            if required_module is None or find_spec(required_module) is not None:
                yield info

    @override
    def get_install_hint(self, name: str) -> str:
        return "" if name in load_lego_providers() else super().get_install_hint(name)

    @override
    def create_provider(self, name: str, environ: Mapping[str, str], lookup: DnsLookup) -> DnsProviderWithTiming | None:
        lexicon = load_lexicon_providers().get(name) if self.installed else None
        if lexicon is None:
            return None
        lego = load_lego_providers().get(name)
        env = get_http_plugin_variables(environ) | lexicon.build_environment(environ)
        timing = read_propagation_timing(lego, environ) if lego else PropagationTiming()
        return self._create_plugin_provider(
            self.name, env, timing, lookup, locks=self.locks, classify_error=classify_provider_error
        )
