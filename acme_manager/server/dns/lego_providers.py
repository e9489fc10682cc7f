"""Lists lego's DNS providers, and the variables that each reads. The data is in data/lego_providers.txt.

The table decides which environment variables a provider's process gets, and detects unknown variables that are meant
for the provider.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from importlib.resources import files
from pathlib import Path

import msgspec

from acme_manager.common.errors import ValidationError
from acme_manager.server.dns.propagation import PropagationTiming
from acme_manager.server.dns.providers import TIMING_VARIABLE_SUFFIXES, ProviderVariableReader, suggest_variable_name

_MAX_TTL_SECONDS = 2**31 - 1
_MISSPELLING_SIMILARITY = 0.9  # the minimum for a variable name to count as a misspelling
_UNRELATED_VARIABLES = ("DO_NOT_TRACK",)  # variables of other programs that look like a provider's


class LegoProviderSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The table entry of one lego provider. Each of the `variables` starts with the first prefix, or has no prefix."""

    name: str
    title: str  # for display
    aliases: tuple[str, ...]
    prefixes: tuple[str, ...]  # without the final `_`; a variable may have any of them
    variables: tuple[str, ...]
    timing: PropagationTiming  # lego's own defaults
    default_ttl: int  # in seconds; 0 if lego has no TTL setting for the provider
    min_ttl: int  # in seconds; 0 if lego enforces no minimum
    needs_session: bool  # only the process that wrote a record can remove it
    removes_all_values: bool  # a removal deletes all TXT records of the name
    max_values_per_name: int  # 0: unlimited or unknown
    cloud_prefixes: tuple[str, ...] = ()  # of variables that other programs for the same cloud also read

    def get_variable_spellings(self, variable: str) -> tuple[str, ...]:
        """Return a variable with each of the prefixes, in their order."""
        main_prefix = f"{self.prefixes[0]}_"
        if not variable.startswith(main_prefix):
            return (variable,)
        return tuple(f"{prefix}_{variable.removeprefix(main_prefix)}" for prefix in self.prefixes)

    @property
    def all_variable_names(self) -> frozenset[str]:
        """Every spelling of every variable, including the common ones, without the `_FILE` forms."""
        common = (f"{self.prefixes[0]}{suffix}" for suffix in TIMING_VARIABLE_SUFFIXES)
        return frozenset(
            name for variable in (*self.variables, *common) for name in self.get_variable_spellings(variable)
        )

    @property
    def accepted_variables(self) -> tuple[str, ...]:
        """All variable names, sorted."""
        return tuple(sorted(self.all_variable_names))

    def read_ttl(self, environ: Mapping[str, str]) -> int:
        """Return the TTL to send, in seconds. The default replaces a value that is invalid or below the minimum."""
        return max(self.min_ttl, self.create_reader(environ).read_integer("TTL", self.default_ttl, _MAX_TTL_SECONDS))

    def find_ttl_warning(self, environ: Mapping[str, str]) -> ValidationError | None:
        """Return a warning if the default replaces the configured TTL."""
        settings = self.create_reader(environ)
        ttl = settings.read_integer("TTL", self.default_ttl, _MAX_TTL_SECONDS)
        if not self.default_ttl or (ttl >= self.min_ttl and not settings.errors):
            return None
        return ValidationError(
            settings.resolve_variable_name("TTL"),
            f"must be a whole number of at least {self.min_ttl} seconds; {self.default_ttl} is used instead",
        )

    def create_reader(self, environ: Mapping[str, str]) -> ProviderVariableReader:
        """Return a reader for the variables that have one of the provider's prefixes."""
        return ProviderVariableReader(environ, *(f"{prefix}_" for prefix in self.prefixes))

    def is_variable_meant_for_provider(self, variable: str) -> bool:
        """Return whether a variable is meant for this provider.

        The longest prefix decides: `YANDEX_CLOUD_X` is not for `yandex`.
        """
        longest_prefix = max(
            (prefix for prefix in _get_all_variable_prefixes() if variable.startswith(f"{prefix}_")),
            key=len,
            default="",
        )
        return longest_prefix in self.prefixes and variable not in _UNRELATED_VARIABLES

    def reads_variable(self, variable: str) -> bool:
        """Return whether the provider reads a variable, or the file that it specifies."""
        return self.is_listed_variable(variable) or variable.startswith(self.cloud_prefixes)

    def is_listed_variable(self, variable: str) -> bool:
        """Return whether a variable, with or without the suffix `_FILE`, is in the provider's table entry."""
        return not {variable, variable.removesuffix("_FILE")}.isdisjoint(self.all_variable_names)


@cache
def load_lego_providers() -> Mapping[str, LegoProviderSpec]:
    """Return all providers, by each of their names."""
    text = (files("acme_manager.server.dns") / "data" / "lego_providers.txt").read_text(encoding="utf-8")
    entries = list(_iter_table_entries(text.splitlines()))
    clouds = {head: variables for head, variables in entries if " " not in head}
    providers = (_parse_provider_entry(head, variables, clouds) for head, variables in entries if head not in clouds)
    return {name: provider for provider in providers for name in (provider.name, *provider.aliases)}


@cache
def _get_all_variable_prefixes() -> frozenset[str]:
    return frozenset(prefix for provider in load_lego_providers().values() for prefix in provider.prefixes)


def _iter_table_entries(lines: Iterable[str]) -> Iterator[tuple[str, list[str]]]:
    """Yield the first line of each entry, and the words of its continuation lines."""
    entry: list[str] = []
    for line in (*lines, "end"):
        if not line or line.startswith("#"):
            continue
        if not line.startswith(" "):
            if entry:
                yield entry[0], " ".join(entry[1:]).split()
            entry = []
        entry.append(line)


def _parse_provider_entry(
    header_line: str, variables: list[str], cloud_variables: Mapping[str, list[str]]
) -> LegoProviderSpec:
    fields, _, title = header_line.partition(" = ")
    names, prefixes, timing, *flags = fields.split()
    timeout, interval, ttl = timing.split("/")
    name, *aliases = names.split(",")
    return LegoProviderSpec(
        name=name,
        title=title,
        aliases=tuple(aliases),
        prefixes=tuple(prefixes.split(",")),
        variables=tuple(name for variable in variables for name in cloud_variables.get(variable, [variable])),
        timing=PropagationTiming(timeout=float(timeout), interval=float(interval)),
        default_ttl=int(ttl),
        min_ttl=int(ttl) if "min-ttl" in flags else 0,
        needs_session="in-memory" in flags,
        removes_all_values=not {"sweeps", "one"}.isdisjoint(flags),
        max_values_per_name=1 if "one" in flags else 0,
        cloud_prefixes=tuple(variable.removesuffix("*") for variable in variables if variable in cloud_variables),
    )


def collect_provider_variables(provider: LegoProviderSpec, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables for a provider's process. Paths become absolute, because it runs in its own folder.

    `_FILE` variables are read here, because cloud libraries don't support them. Raises ConfigInvalid for each unknown
    variable that is meant for the provider, and for each file that can't be read.
    """
    settings = ProviderVariableReader(environ, "")
    variables: dict[str, str] = {}
    for name, value in sorted(environ.items()):
        base_name = name.removesuffix("_FILE")
        if not value:
            continue
        if not provider.reads_variable(name):
            if provider.is_variable_meant_for_provider(name):
                suggestion = suggest_variable_name(name, provider.all_variable_names, provider.name)
                message = f"is not a variable of DNS provider '{provider.name}'{suggestion}"
                settings.errors.append(ValidationError(name, message))
        elif name in provider.all_variable_names or base_name not in provider.all_variable_names:
            variables[name] = _make_path_variable_absolute(name, value)
        elif not environ.get(base_name):
            variables[base_name] = settings.read_file_variable(name, value)
    settings.raise_if_invalid(f"DNS provider {provider.name}")
    return variables


def find_misspelled_cloud_variables(provider_name: str, environ: Mapping[str, str]) -> list[ValidationError]:
    """Return warnings about variables that resemble those of a provider's cloud.

    These are not errors, because other programs may read the variables.
    """
    provider = load_lego_providers().get(provider_name)
    if provider is None or not provider.cloud_prefixes:
        return []
    unknown = [
        variable
        for variable, value in sorted(environ.items())
        if value and variable.startswith(provider.cloud_prefixes) and not provider.is_listed_variable(variable)
        if variable.rpartition("_")[0]
        not in provider.all_variable_names  # `AWS_ENDPOINT_URL_SQS` is for another service
    ]
    close_matches = {
        variable: difflib.get_close_matches(variable, provider.all_variable_names, n=1, cutoff=_MISSPELLING_SIMILARITY)
        for variable in unknown
    }
    return [
        ValidationError(variable, f"is not a variable of DNS provider '{provider_name}'; did you mean {matches[0]}?")
        for variable, matches in close_matches.items()
        if matches
    ]


def read_propagation_timing(provider: LegoProviderSpec, environ: Mapping[str, str]) -> PropagationTiming:
    """Return how long to wait for the provider's servers. Raises ConfigInvalid for an invalid number of seconds."""
    settings = provider.create_reader(environ)
    timing = settings.read_propagation_timing(provider.timing)
    settings.raise_if_invalid(f"DNS provider {provider.name}")
    return timing


def _make_path_variable_absolute(name: str, value: str) -> str:
    return str(Path(value).absolute()) if name.endswith(("_FILE", "_PATH")) and not value.startswith("~") else value
