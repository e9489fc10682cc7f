"""All DNS providers, and which of them a name in `dns_challenge` refers to.

Those that are not built in are ordinary plugins that ship with us (plugins/), run by our own interpreter, with lego's
variables: our own, acme.sh's, and those of two optional libraries. A plugin gets only its own variables from the
environment and `.env`, each of which can also be a file specified by NAME_FILE.
"""

from __future__ import annotations

import difflib
import hashlib
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache, partial
from importlib.resources import files
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar

import attrs
import msgspec
import structlog
from typing_extensions import override

from acme_manager.build import how_to_add, manual
from acme_manager.config.model import Config, Plugin
from acme_manager.dns.lego_providers import LegoProvider, lego_providers, misspelt, own_timing, own_variables
from acme_manager.dns.lookup import Lookup
from acme_manager.dns.plugin import Descriptions, PluginProvider, PluginSessions, PluginSource
from acme_manager.dns.propagation import Timing
from acme_manager.dns.providers import (
    COMMON,
    PatientProvider,
    ProviderInfo,
    ProviderVariables,
    Source,
    Tier,
    cause_of,
    quoted,
    which_instead,
)
from acme_manager.dns.rfc2136 import PREFIXES, Rfc2136, read_settings
from acme_manager.dns.wire import Server
from acme_manager.errors import Complaint, ConfigInvalid, DnsFailed, InvalidRequest
from acme_manager.plugin_runner import INTERPRETER, PluginRunner, plugin_file
from acme_manager.shipped_plugin import SHIPPED, WEB, Shipped
from acme_manager.util.concurrency import KeyedLocks

Factory = Callable[[str, Mapping[str, str], Lookup], PatientProvider]
"""Creates a provider from the name in the request and the variables. Raises ConfigInvalid."""


def _rfc2136(name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider:
    return Rfc2136(read_settings(environ, name), lookup.zone_at, lookup.streams)


_RFC2136_VARIABLES = (
    *("RFC2136_NAMESERVER", "RFC2136_TSIG_KEY", "RFC2136_TSIG_SECRET", "RFC2136_TSIG_ALGORITHM", "RFC2136_TSIG_FILE"),
    *("RFC2136_TTL", "RFC2136_DNS_TIMEOUT", "RFC2136_POLLING_INTERVAL", "RFC2136_PROPAGATION_TIMEOUT"),
)
_BUILT_IN: Mapping[str, Factory] = {"rfc2136": _rfc2136, "dnsupdate": _rfc2136}


def wants_gss(environ: Mapping[str, str]) -> str:
    """Return a variable for GSS-TSIG; empty if there is none."""
    return next((variable for variable in environ if "_TSIG_GSS_" in variable), "")


@attrs.frozen
class BuiltIn(Source):
    """The providers that run inside this process.

    They don't know GSS-TSIG, which Windows DNS wants: lego does, where it is installed.
    """

    factories: Mapping[str, Factory] = _BUILT_IN
    name: str = "built in"

    @override
    def provider(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider | None:
        factory = self.factories.get(name)
        if wants_gss(environ) and find_spec("lego_bridge") is not None:
            return None
        return None if factory is None else factory(name, environ, lookup)

    @override
    def providers(self) -> Iterable[ProviderInfo]:
        for name in sorted(self.factories):
            yield ProviderInfo(
                name=name,
                tier=Tier.VERIFIED,
                source=self.name,
                summary="dynamic updates (RFC 2136): BIND, Knot, ...",
                variables=_RFC2136_VARIABLES,
                same_as="rfc2136" if name == "dnsupdate" else "",
            )


_WITHOUT_EFFECT = ("_SEQUENCE_INTERVAL",)  # lego's pause between challenges; ours do not wait for each other


@attrs.frozen
class _PluginSource(Source):
    """Sets up providers whose changes one of our plugins makes."""

    runner: PluginRunner
    locks: KeyedLocks = attrs.field(factory=KeyedLocks, eq=False, kw_only=True)  # for plugins that use them

    def _provider(
        self, plugin: str, env: Mapping[str, str], timing: Timing, lookup: Lookup, *, limit: float = 120.0, **more: Any
    ) -> PluginProvider:
        """`limit` is in seconds, for each run: some APIs are slow. `more` are other fields of PluginProvider."""
        path = plugin_file(plugin)
        return PluginProvider(
            plugin=Plugin(name=plugin, path=path, checksum=_checksum(path), timeout=limit, env=env),
            runner=self.runner,
            zone_of=lookup.zone_of,
            timing=timing,
            interpreter=INTERPRETER,
            **more,
        )


@cache
def _checksum(path: Path) -> str:
    """Return the checksum of a plugin as it was at first: once that has changed, this process does not run it."""
    return hashlib.sha256(path.read_bytes()).hexdigest()


_SHIPPED = {name: one for one in SHIPPED for name in (one.name, *one.also)}


@attrs.frozen
class ShippedSource(_PluginSource):
    """The plugins in SHIPPED."""

    name = "shipped"

    def __attrs_post_init__(self) -> None:
        for one in SHIPPED:
            _checksum(plugin_file(one.name))

    @override
    def provider(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider | None:
        shipped = _SHIPPED.get(name)
        if shipped is None:
            return None
        env, timing = read_variables(shipped, environ)
        return self._provider(shipped.name, env, timing, lookup, limit=shipped.limit, keeps=shipped.keeps)

    @override
    def providers(self) -> Iterable[ProviderInfo]:
        for name, one in sorted(_SHIPPED.items()):
            yield ProviderInfo(
                name=name,
                tier=Tier.RECORDED if one.recorded else Tier.VERIFIED,
                source=self.name,
                summary=one.summary,
                variables=one.variables,
                same_as=one.name if name != one.name else "",
            )


def web_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return what all that call an HTTP API get. Few know `all_proxy`, so they are told what it means."""
    found = {name: environ[name] for name in WEB if environ.get(name)}
    if proxy := environ.get("all_proxy") or environ.get("ALL_PROXY"):
        found |= {name: proxy for name in ("http_proxy", "https_proxy") if not {name, name.upper()} & found.keys()}
    return found


def read_variables(shipped: Shipped, environ: Mapping[str, str]) -> tuple[Mapping[str, str], Timing]:
    """Return the environment of a plugin, and how long to wait for DNS.

    Raises ConfigInvalid for variables that are missing, and for those with its prefixes that it does not know.
    """
    known = [form for name in shipped.variables for form in (name, f"{name}_FILE")]
    env = {name: environ[name] for name in known if environ.get(name)}
    if set(WEB) <= set(shipped.variables):
        env |= web_variables(environ)
    settings = ProviderVariables(environ, "")
    for name, what in shipped.required.items():
        settings.needed(name, what)
    if shipped.one_of and not any(map(settings.text, shipped.one_of)):
        (name, what), *others = shipped.one_of.items()
        alternatives = ", ".join(other for other, _ in others)
        settings.complain(
            name,
            f"is not set in the server's environment or .env file; it must be {what}. Alternatives: {alternatives}",
        )
    for name, value in sorted(environ.items()):
        if value and name.startswith(shipped.prefixes) and name not in known and not name.endswith(_WITHOUT_EFFECT):
            instead = which_instead(name, shipped.variables, shipped.name)
            settings.complain(name, f"is not a variable of provider {shipped.name}{instead}")
    timing = settings.timing(Timing(timeout=shipped.patience), shipped.prefixes[0])
    settings.check(f"DNS provider {shipped.name}")
    return env, timing


_ACMESH = "acmesh"
_NEEDED = {
    "ACMESH_HOME": "the directory in which acme.sh is installed",
    "ACMESH_PROVIDER": "the name of a script in acme.sh's dnsapi directory, such as dns_cf",
}
_OPTIONAL = ("ACMESH_VARIABLES", "ACMESH_PROPAGATION_TIMEOUT", "ACMESH_POLLING_INTERVAL")


@attrs.frozen
class AcmeShSource(_PluginSource):
    """The provider `acmesh`: runs a dnsapi script of an acme.sh that the administrator has installed.

    Of the script's own variables, only those listed in ACMESH_VARIABLES are passed on.
    """

    name = _ACMESH

    @override
    def provider(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider | None:
        if name != _ACMESH:
            return None
        settings = ProviderVariables(environ, "")
        env = {variable: settings.needed(variable, what) for variable, what in _NEEDED.items()}
        env["ACMESH_VARIABLES"] = settings.text("ACMESH_VARIABLES")
        timing = settings.timing(Timing(timeout=120.0), "ACMESH_")
        for variable in filter(None, map(str.strip, env["ACMESH_VARIABLES"].split(","))):
            env[variable] = settings.needed(variable, "set, because ACMESH_VARIABLES lists it")
        settings.check(f"DNS provider {_ACMESH}")
        return self._provider(_ACMESH, web_variables(environ) | env, timing, lookup, locks=self.locks)

    @override
    def providers(self) -> Iterable[ProviderInfo]:
        yield ProviderInfo(
            name=_ACMESH,
            tier=Tier.MAPPED,
            source=self.name,
            summary="acme.sh: any DNS script in its dnsapi directory",
            variables=(*_NEEDED, *_OPTIONAL),
        )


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


VERIFIED = {"lego": ("dnsupdate", "exec", "httpreq", "pdns"), "lexicon": ("pdns",)}
"""The providers of libraries that tests/integration/dns runs against real servers."""
_RESOLVERS = "ACME_MANAGER_DNS_RESOLVERS"


@attrs.frozen
class _LibrarySource(_PluginSource):
    """The providers of an optional library. The plugin of its name runs each change in a process of its own."""

    all: ClassVar[Callable[[], Mapping[str, LegoProvider | LexiconProvider]]]
    module: ClassVar[str]
    installed: bool = attrs.field(
        default=attrs.Factory(lambda self: find_spec(self.module) is not None, takes_self=True), kw_only=True
    )

    @override
    def providers(self) -> Iterable[ProviderInfo]:
        """Lists the providers even if the extra is not installed."""
        for name, one in sorted(type(self).all().items()):
            yield ProviderInfo(
                name=name,
                tier=Tier.VERIFIED if one.name in VERIFIED[self.name] else Tier.MAPPED,
                source=self.name,
                summary=lego_providers()[one.name].title if one.name in lego_providers() else one.name,
                variables=one.accepted,
                same_as=one.name if name != one.name else "",
                extra="" if self.installed else self.name,
            )

    @override
    def remedy(self, name: str) -> str:
        if self.installed or name not in type(self).all():
            return ""
        return f"{self.name} provides it: {how_to_add(self.name)}"


@attrs.frozen
class LegoSource(_LibrarySource):
    """lego's providers, if the extra is installed."""

    name, module, all = "lego", "lego_bridge", lego_providers

    @override
    def provider(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider | None:
        lego = lego_providers().get(name) if self.installed else None
        if lego is None:
            return None
        env = {**web_variables(environ), **own_variables(lego, environ), "LEGO_PROVIDER": lego.name}
        return self._provider(
            self.name,
            env,
            own_timing(lego, environ),
            lookup,
            locks=self.locks,
            cause_of=cause_of,
            variables_for=partial(_guides, lookup),
            sweeps=lego.sweeps,
            keeps=lego.keeps,
            sessions=PluginSessions() if lego.in_memory else None,
        )


async def _guides(lookup: Lookup, name: str) -> dict[str, str]:
    """Return the variable with the servers that lego asks for the zone of a name."""
    try:
        # Any other name lies at the end of CNAME records, which lego has to follow.
        servers = await lookup.guides(name) if name.startswith("_acme-challenge.") else lookup.resolvers(name)
    except DnsFailed:  # lego asks those of /etc/resolv.conf
        return {}
    return {_RESOLVERS: ",".join(str(Server(one.address, one.port)) for one in servers)}


@attrs.frozen
class LexiconSource(_LibrarySource):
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


_log = structlog.get_logger(__name__)

_MOST_LISTED = 12  # names in an error


def sources_of(runner: PluginRunner, descriptions: Descriptions | None = None) -> Sequence[Source]:
    """Return every source, in search order: what administrators set up themselves comes first.

    `descriptions` are those that a node gets from its plugins.
    """
    libraries = (AcmeShSource(runner), LegoSource(runner), LexiconSource(runner))
    plugins = PluginSource(runner, descriptions or Descriptions(runner))
    return (plugins, BuiltIn(), ShippedSource(runner), *libraries)


@attrs.frozen
class Registry:
    """Looks up a name in one source after the other. Logs which one has it, the first time and at every change."""

    sources: Sequence[Source] = (BuiltIn(),)
    _said: dict[str, str] = attrs.field(factory=dict, eq=False)  # name to source

    def at(self, config: Config) -> Registry:
        """Return the registry for another configuration."""
        return Registry([source.at(config) for source in self.sources], self._said)

    def provider(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider:
        """Set up a provider. Raises InvalidRequest if it does not exist, ConfigInvalid if its variables are wrong."""
        source, provider = self._find(name, environ, lookup)
        if self._said.get(name) != source.name:
            self._said[name] = source.name
            _log.info("DNS provider found", provider=name, source=source.name)
            for one in self.doubts(name, environ):
                _log.warning(
                    "a variable of the DNS provider may be wrong; check it in the server's environment or .env file",
                    variable=one.where,
                    reason=one.message,
                )
        return provider

    def doubts(self, name: str, environ: Mapping[str, str]) -> Iterator[Complaint]:
        """Yield variables that a provider accepts, but that look wrong."""
        yield from misspelt(name, environ)
        if name in PREFIXES and (gss := wants_gss(environ)) and find_spec("lego_bridge") is None:
            yield Complaint(
                gss,
                f"is ignored because the optional DNS library lego is not installed, so DNS updates are not signed "
                f"with GSS-TSIG (Kerberos). To install lego: {how_to_add('lego')}",
            )
        sources = [source for source in self.sources if not isinstance(source, PluginSource)]  # these get none
        found = [one for source in sources for one in source.providers() if one.name == name]
        yield from quoted(sorted({variable for one in found for variable in one.variables}), environ)

    def check(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider:
        """Do what `provider` does, for a provider that is not going to be used."""
        return self._find(name, environ, lookup)[1]

    def providers(self) -> Iterator[ProviderInfo]:
        """Yield every provider, from the first source that has it without an extra to install, in source order."""
        seen: dict[str, ProviderInfo] = {}
        for source in self.sources:
            for info in source.providers():
                known = seen.setdefault(info.name, info)
                if known.extra and not info.extra:
                    seen[info.name] = info
        yield from seen.values()

    def _find(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> tuple[Source, PatientProvider]:
        for source in self.sources:
            provider = source.provider(name, environ, lookup)
            if provider is not None:
                return source, provider
        raise self.missing(name)

    def missing(self, name: str) -> InvalidRequest:
        """Return the error for a name that does not exist, at least not for whoever asked for it."""
        return InvalidRequest(f"DNS provider '{name}' does not exist; {self._advice(name)}", "dns_challenge")

    def _advice(self, name: str) -> str:
        remedies = list(filter(None, (source.remedy(name) for source in self.sources)))
        if remedies:
            return "; or ".join(remedies)
        known = [info.name for info in self.providers() if info.name != name]
        near = difflib.get_close_matches(name, known, n=1)
        if near:
            return f"did you mean '{near[0]}'?"
        if len(known) > _MOST_LISTED:
            return f"the DNS providers page and 'acme-manager-server -dns.list' list all {len(known)} providers"
        return f"available providers: {', '.join(sorted(known))}"


BUILT_IN = Registry()
"""The providers that are available without a configuration."""


def reference(one: ProviderInfo) -> str:
    """Return where the variables of a provider are explained: a file, or an address."""
    name = one.same_as or one.name
    if one.tier is not Tier.MAPPED or one.source not in {"lego", "lexicon"}:
        return str(manual("reference/dns-providers.md"))
    if name in lego_providers():
        return f"https://go-acme.github.io/lego/dns/{name}/"
    return "https://dns-lexicon.readthedocs.io/en/latest/configuration_reference.html"
