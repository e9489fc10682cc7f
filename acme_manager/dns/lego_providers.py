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

from acme_manager.dns.propagation import Timing
from acme_manager.dns.providers import COMMON, ProviderVariables, which_instead
from acme_manager.errors import Complaint

_ALIKE = 0.9  # the minimum for a variable name to count as a misspelling
_NOT_OURS = ("DO_NOT_TRACK",)  # variables of other programs that look like a provider's


class LegoProvider(msgspec.Struct, frozen=True, kw_only=True):
    """The table entry of one lego provider. Each of the `variables` starts with the first prefix, or has no prefix."""

    name: str
    title: str  # for display
    also: tuple[str, ...]
    prefixes: tuple[str, ...]  # without the final `_`; a variable may have any of them
    variables: tuple[str, ...]
    timing: Timing  # lego's own defaults
    in_memory: bool  # only the process that wrote a record can remove it
    sweeps: bool  # a removal deletes all TXT records of the name
    keeps: int  # 0: unlimited or unknown
    clouds: tuple[str, ...] = ()  # of variables that other programs for the same cloud also read

    def spellings(self, variable: str) -> tuple[str, ...]:
        """Return a variable with each of the prefixes, in their order."""
        main_prefix = f"{self.prefixes[0]}_"
        if not variable.startswith(main_prefix):
            return (variable,)
        return tuple(f"{prefix}_{variable.removeprefix(main_prefix)}" for prefix in self.prefixes)

    @property
    def known(self) -> frozenset[str]:
        """Every spelling of every variable, including the common ones, without the `_FILE` forms."""
        common = (f"{self.prefixes[0]}{suffix}" for suffix in COMMON)
        return frozenset(name for variable in (*self.variables, *common) for name in self.spellings(variable))

    @property
    def accepted(self) -> tuple[str, ...]:
        """All variable names, sorted."""
        return tuple(sorted(self.known))

    def owns(self, variable: str) -> bool:
        """Return whether a variable is meant for this provider.

        The longest prefix decides: `YANDEX_CLOUD_X` is not for `yandex`.
        """
        longest_prefix = max(
            (prefix for prefix in _prefixes() if variable.startswith(f"{prefix}_")), key=len, default=""
        )
        return longest_prefix in self.prefixes and variable not in _NOT_OURS

    def reads(self, variable: str) -> bool:
        """Return whether the provider reads a variable, or the file that it specifies."""
        return self.knows(variable) or variable.startswith(self.clouds)

    def knows(self, variable: str) -> bool:
        """Return whether a variable, with or without the suffix `_FILE`, is in the provider's table entry."""
        return not {variable, variable.removesuffix("_FILE")}.isdisjoint(self.known)


@cache
def lego_providers() -> Mapping[str, LegoProvider]:
    """Return all providers, by each of their names."""
    text = (files("acme_manager.dns") / "data" / "lego_providers.txt").read_text(encoding="utf-8")
    entries = list(_entries(text.splitlines()))
    clouds = {head: variables for head, variables in entries if " " not in head}
    providers = (_provider(head, variables, clouds) for head, variables in entries if head not in clouds)
    return {name: provider for provider in providers for name in (provider.name, *provider.also)}


@cache
def _prefixes() -> frozenset[str]:
    return frozenset(prefix for provider in lego_providers().values() for prefix in provider.prefixes)


def _entries(lines: Iterable[str]) -> Iterator[tuple[str, list[str]]]:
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


def _provider(head: str, variables: list[str], clouds: Mapping[str, list[str]]) -> LegoProvider:
    fields, _, title = head.partition(" = ")
    names, prefixes, timing, *flags = fields.split()
    timeout, interval = timing.split("/")
    name, *aliases = names.split(",")
    return LegoProvider(
        name=name,
        title=title,
        also=tuple(aliases),
        prefixes=tuple(prefixes.split(",")),
        variables=tuple(name for variable in variables for name in clouds.get(variable, [variable])),
        timing=Timing(timeout=float(timeout), interval=float(interval)),
        in_memory="in-memory" in flags,
        sweeps=not {"sweeps", "one"}.isdisjoint(flags),
        keeps=1 if "one" in flags else 0,
        clouds=tuple(variable.removesuffix("*") for variable in variables if variable in clouds),
    )


def own_variables(provider: LegoProvider, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables for a provider's process. Paths become absolute, because it runs in its own folder.

    `_FILE` variables are read here, because cloud libraries don't support them. Raises ConfigInvalid for each unknown
    variable that is meant for the provider, and for each file that can't be read.
    """
    settings = ProviderVariables(environ, "")
    variables: dict[str, str] = {}
    for name, value in sorted(environ.items()):
        base_name = name.removesuffix("_FILE")
        if not value:
            continue
        if not provider.reads(name):
            if provider.owns(name):
                suggestion = which_instead(name, provider.known, provider.name)
                message = f"is not a variable of DNS provider '{provider.name}'{suggestion}"
                settings.complaints.append(Complaint(name, message))
        elif name in provider.known or base_name not in provider.known:
            variables[name] = _absolute(name, value)
        elif not environ.get(base_name):
            variables[base_name] = settings.file(name, value)
    settings.check(f"DNS provider {provider.name}")
    return variables


def misspelt(name: str, environ: Mapping[str, str]) -> list[Complaint]:
    """Return warnings about variables that resemble those of a provider's cloud.

    These are not errors, because other programs may read the variables.
    """
    provider = lego_providers().get(name)
    if provider is None or not provider.clouds:
        return []
    unknown = [
        variable
        for variable, value in sorted(environ.items())
        if value and variable.startswith(provider.clouds) and not provider.knows(variable)
        if variable.rpartition("_")[0] not in provider.known  # `AWS_ENDPOINT_URL_SQS` is for another service
    ]
    close_matches = {
        variable: difflib.get_close_matches(variable, provider.known, n=1, cutoff=_ALIKE) for variable in unknown
    }
    return [
        Complaint(variable, f"is not a variable of DNS provider '{name}'; did you mean {matches[0]}?")
        for variable, matches in close_matches.items()
        if matches
    ]


def own_timing(provider: LegoProvider, environ: Mapping[str, str]) -> Timing:
    """Return how long to wait for the provider's servers. Raises ConfigInvalid for an invalid number of seconds."""
    settings = ProviderVariables(environ, *(f"{prefix}_" for prefix in provider.prefixes))
    timing = settings.timing(provider.timing)
    settings.check(f"DNS provider {provider.name}")
    return timing


def _absolute(name: str, value: str) -> str:
    return str(Path(value).absolute()) if name.endswith(("_FILE", "_PATH")) and not value.startswith("~") else value
