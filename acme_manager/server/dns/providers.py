"""Defines DNS providers and their sources. Each source supplies some of the names that `dns_challenge` accepts.

To add a source, write a subclass of DnsProviderSource and add it to `create_provider_sources` (dns/registry.py), which
defines the search order. A source that runs programs creates `PluginDnsProvider`s (dns/plugin.py).
"""

from __future__ import annotations

import difflib
import enum
import re
from collections.abc import Iterable, Iterator, Mapping
from math import isfinite
from typing import Protocol, runtime_checkable

import msgspec

from acme_manager.common.config.model import Config
from acme_manager.common.errors import ConfigInvalid, ValidationError
from acme_manager.common.ports.challenges import DnsProvider
from acme_manager.common.util.files import read_single_value_file
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.propagation import PropagationTiming
from acme_manager.shipped_plugin import WEB

TIMING_VARIABLE_SUFFIXES = ("_TTL", "_POLLING_INTERVAL", "_PROPAGATION_TIMEOUT", "_HTTP_TIMEOUT", "_SEQUENCE_INTERVAL")
"""The variables that nearly every provider has, each with the provider's prefix. They set times and are not secret."""
_QUOTED_VALUE_MESSAGE = (
    "is in quotes, which Docker's --env-file and Kubernetes keep as part of the value; remove the quotes"
)


def find_quoted_variables(names: Iterable[str], environ: Mapping[str, str]) -> Iterator[ValidationError]:
    """Yield an error for each variable whose value is in quotes, which a shell would have removed."""
    for name in names:
        value = environ.get(name, "").strip()
        if len(value) > 1 and value[0] == value[-1] and value[0] in "'\"":
            yield ValidationError(name, _QUOTED_VALUE_MESSAGE)


def suggest_variable_name(name: str, valid_names: Iterable[str], provider: str) -> str:
    """Return the end of an error about a variable that a provider does not know."""
    matches = difflib.get_close_matches(name, list(valid_names), n=1)
    if matches:
        return f"; did you mean {matches[0]}?"
    return f"; 'acme-manager-server --dns.show {provider}' lists the valid variables"


class ProviderVariableReader:
    """Reads one provider's variables and collects validation errors. Messages never contain secret values.

    Of several prefixes, the first with a value applies. A variable takes precedence over its `_FILE` form.
    """

    def __init__(self, environ: Mapping[str, str], *prefixes: str) -> None:
        self._environ = environ
        self._prefixes = prefixes
        self.errors: list[ValidationError] = []

    def resolve_variable_name(self, key: str) -> str:
        """Return the variable that a value comes from, or the one to set if there is none."""
        for prefix in self._prefixes:
            for name in (prefix + key, prefix + key + "_FILE"):
                if self._environ.get(name):
                    return name
        return self._prefixes[0] + key

    def read_string(self, key: str, default: str = "") -> str:
        """Return a string without surrounding white space."""
        name = self.resolve_variable_name(key)
        value = self._environ.get(name, "").strip()
        if value and name.endswith(f"{key}_FILE"):
            value = self.read_file_variable(name, value)
        return value or default

    def read_required_string(self, key: str, description: str) -> str:
        """Return a string that must be set. `description` describes the expected value, for the error message."""
        value = self.read_string(key)
        if not value and self.resolve_variable_name(key) not in {error.where for error in self.errors}:
            self.add_error(key, f"is not set in the server's environment or .env file; it must be {description}")
        return value

    def read_seconds(self, key: str, default: float) -> float:
        """Return a number of seconds above zero."""
        text = self.read_string(key)
        try:
            value = float(text) if text else default
        except ValueError:
            value = -1.0
        if not (isfinite(value) and value > 0):
            self.add_error(key, f"'{text}' is not a number of seconds above 0, such as {default:g}")
            return default
        return value

    def read_propagation_timing(self, default: PropagationTiming, prefix: str = "") -> PropagationTiming:
        """Return the provider's propagation timeout and polling interval."""
        return PropagationTiming(
            timeout=self.read_seconds(f"{prefix}PROPAGATION_TIMEOUT", default.timeout),
            interval=self.read_seconds(f"{prefix}POLLING_INTERVAL", default.interval),
        )

    def read_integer(self, key: str, default: int, maximum: int) -> int:
        """Return an integer from 0 to `maximum`."""
        text = self.read_string(key)
        if not text:
            return default
        if not (text.isascii() and text.isdecimal() and int(text) <= maximum):
            self.add_error(key, f"'{text}' is not a whole number from 0 to {maximum}, such as {default}")
            return default
        return int(text)

    def read_file_variable(self, name: str, path: str) -> str:
        """Return the content of the file that a variable specifies. If unreadable, add an error and return nothing."""
        try:
            return read_single_value_file(path)
        except ValueError as error:
            self.errors.append(ValidationError(name, f"'{path}' can't be read: {error}"))
            return ""

    def add_error(self, key: str, message: str) -> None:
        """Add a validation error for a variable. If the value is in quotes, the error reports that instead."""
        name = self.resolve_variable_name(key)
        self.errors.append(next(find_quoted_variables([name], self._environ), ValidationError(name, message)))

    def raise_if_invalid(self, source: str) -> None:
        """Raise ConfigInvalid with all collected errors, if there are any."""
        if self.errors:
            raise ConfigInvalid(source, self.errors)


# Errors of providers are classified by their text. Only the text distinguishes a rate limit from a rejection: Route 53
# reports rate limits with status 400, and Google and Huawei with 403.

_RATE_LIMIT_PATTERN = re.compile(
    r"throttl"  # AWS: Throttling; Alibaba: Throttling.User; Cloudflare: consider throttling your request speed
    r"|rate[ _-]?(limit|exceeded)"  # Google: rateLimitExceeded; AWS: Rate exceeded; DNS Made Easy, Vultr, DigitalOcean
    r"|prior ?request ?not ?complete"  # Route 53, while it changes the same zone
    r"|quota exceeded for quota metric|resource_?exhausted"  # Google, Yandex
    r"|(request|frequency|flow) ?limit|too ?frequent"  # Tencent: RequestLimitExceeded, FrequencyLimit; Volcengine
    r"|flow ?control"  # Huawei, Alibaba
    r"|too[ _]?many[ _]?(api[ _]?)?(requests|calls)|\b429\b"  # Azure and most others
    r"|(requests|calls) per (second|minute|hour|day)"
    r"|slow_?down"  # DreamHost
    r"|returned interval",  # Hurricane Electric
    re.IGNORECASE,
)
_ALREADY_EXISTS_PATTERN = (
    r"already exist|duplicate"  # GoDaddy: DUPLICATE_RECORD; deSEC: Duplicate record content; Google: alreadyExists
    r"|uniqueness|\btaken:"  # Hetzner's new API and its old one
)
_CAUSE_PATTERNS = (  # the first that matches applies
    (
        "unavailable",
        r"time-?out|timed out|deadline exceeded|connection (aborted|refused|reset)|no such host|no route to host"
        r"|name resolution|network is unreachable|max retries|unexpected EOF|TLS handshake",
    ),
    (
        "credentials",
        r"credential|\b40[13]\b|unauthori[sz]ed|forbidden|access ?denied|authenticat|authorization"
        r"|invalid (api|access|token|user|password|sign)|expired token|BADSIG|BADKEY|NOTAUTH|REFUSED"
        r"|invalid_(grant|client)",  # OAuth 2.0, as at Google
    ),
    ("unavailable", r"\b50[0-4]\b|temporar"),
    ("", _ALREADY_EXISTS_PATTERN),
    (
        "zone",
        r"zone|domain.{0,40}(not|no|could|unknown)|(not|no|could|unknown).{0,40}domain|invalid domain|SOA|\b404\b",
    ),
)


def is_rate_limit_error(error: str) -> bool:
    """Return whether a provider's error reports a rate limit, so that the same request can succeed later."""
    return _RATE_LIMIT_PATTERN.search(error) is not None


def is_record_exists_error(error: str) -> bool:
    """Return whether a provider's error says that the record already exists. The propagation check verifies that."""
    return re.search(_ALREADY_EXISTS_PATTERN, error, re.IGNORECASE) is not None


def classify_provider_error(error: str) -> str:
    """Return the DnsFailed cause for the text of a library's error. Empty if the text matches no pattern."""
    if is_rate_limit_error(error):
        return "unavailable"
    return next((cause for cause, pattern in _CAUSE_PATTERNS if re.search(pattern, error, re.IGNORECASE)), "")


class DnsProviderWithTiming(DnsProvider, Protocol):
    """A DnsProvider that knows how long its changes take to propagate."""

    @property
    def timing(self) -> PropagationTiming:
        """The propagation timeout and the polling interval."""


@runtime_checkable
class ZoneAwareDnsProvider(Protocol):
    """A provider that can tell without writing whether it is responsible for a name."""

    async def find_hosted_zone(self, name: str) -> str:
        """Return the provider's own zone that a name is in. Raises DnsFailed, also if the provider can't be used."""


class ProviderSupportTier(enum.StrEnum):
    """How thoroughly a provider has been tested."""

    VERIFIED = "verified"  # tested against a real server
    RECORDED = "recorded"  # tested against a mock server that responds as documented
    MAPPED = "mapped"  # supported by a library, which gets its variables; not tested by us
    OWN = "own"  # a plugin in the configuration, which its author tests


SUPPORT_TIER_LABELS = {
    ProviderSupportTier.VERIFIED: "Tested",
    ProviderSupportTier.RECORDED: "Tested with a mock",
    ProviderSupportTier.MAPPED: "Untested",
    ProviderSupportTier.OWN: "Custom plugin",
}
"""The tiers as the web UI and the manual name them. `--dns.list` prints the values, which scripts read."""

_GENERAL_SETTING_PATTERN = re.compile(r".*_(?:CA_BUNDLE|REGION|TTL|TIMEOUT|INTERVAL)")


def is_credential_variable(variable: str) -> bool:
    """Return whether a provider's variable may be a credential, rather than a general setting that others share."""
    return not _GENERAL_SETTING_PATTERN.fullmatch(variable)


class DnsProviderInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One provider in a list for users. `source` is the name of its source, and `summary` is a short description."""

    name: str
    tier: ProviderSupportTier
    source: str
    summary: str
    variables: tuple[str, ...] = ()  # without the `_FILE` forms
    same_as: str = ""  # the main name, if this is an alias
    extra: str = ""  # the extra of acme-manager that must be installed first

    @property
    def specific_variables(self) -> tuple[str, ...]:
        """The provider's variables, without the proxy and CA variables that all providers share."""
        return tuple(name for name in self.variables if name not in WEB)

    def find_set_variables(self, environ: Mapping[str, str]) -> list[str]:
        """Return the provider's specific variables that are set, also in `_FILE` form.

        The result is empty for an alias, and for a provider that is not installed.
        """
        names: set[str] = set()
        if not (self.same_as or self.extra):
            names = {form for name in self.specific_variables for form in (name, f"{name}_FILE")}
        return sorted(name for name, value in environ.items() if value and name in names)

    @property
    def timing_variables(self) -> tuple[str, ...]:
        """The provider's timing variables, which nearly every provider has and few users need."""
        return tuple(name for name in self.specific_variables if name.endswith(TIMING_VARIABLE_SUFFIXES))


class DnsProviderSource(Protocol):
    """A set of providers, by their names in `dns_challenge`. A source keeps no resources open."""

    @property
    def name(self) -> str:
        """The name of this source in the log: `plugin`, `built in`, `lego`, ..."""

    def create_provider(self, name: str, environ: Mapping[str, str], lookup: DnsLookup) -> DnsProviderWithTiming | None:
        """Set up a provider from its variables; return None if this source does not have the name.

        Reads small files at most. Raises ConfigInvalid with every variable that is wrong.
        """

    def list_providers(self) -> Iterable[DnsProviderInfo]:
        """Return all providers of this source, sorted."""

    def with_config(self, _config: Config) -> DnsProviderSource:
        """Return this source for another configuration. A source that reads no configuration returns itself."""
        return self

    def get_install_hint(self, _name: str) -> str:
        """Return how to add a provider name to this source, such as an extra to install.

        Empty if that is impossible.
        """
        return ""
