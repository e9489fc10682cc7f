"""Settings from environment variables: `ACME_MANAGER_DNS_*`, `LEGO_DISABLE_CNAME_SUPPORT`, `BAO_*`, `VAULT_*`.

Invalid values, which the Go original silently replaces by defaults, are errors here.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeVar

import attrs

from acme_manager.config import readers
from acme_manager.config.model import DnsConfig, VaultConfig
from acme_manager.config.readers import parse_dns_server_address, parse_port
from acme_manager.errors import ValidationError
from acme_manager.net.tls_files import check_ca_file
from acme_manager.util.files import read_single_value_file

_DNS_VARIABLE_PREFIX = "ACME_MANAGER_DNS_"

T = TypeVar("T")


def read_dns_config(environ: Mapping[str, str], errors: list[ValidationError]) -> DnsConfig:
    """Read the DNS settings. An invalid value is added to `errors`, and replaced by its default."""
    defaults = DnsConfig()
    reader = _EnvironmentReader(environ, errors)
    propagation_wait = reader.read_variable(
        _DNS_VARIABLE_PREFIX + "PROPAGATIONWAIT", readers.make_seconds_reader(0, 3600), defaults.propagation_wait
    )
    disable_ans = reader.read_variable(
        _DNS_VARIABLE_PREFIX + "PROPAGATIONDISABLEANS", readers.read_boolean, default=False
    )
    ask_resolvers = reader.read_variable(_DNS_VARIABLE_PREFIX + "PROPAGATIONRNS", readers.read_boolean, default=False)
    if propagation_wait and (disable_ans or ask_resolvers):
        errors.append(
            ValidationError(
                _DNS_VARIABLE_PREFIX + "PROPAGATIONWAIT",
                "replaces the DNS propagation checks with a fixed delay. This conflicts with "
                f"{_DNS_VARIABLE_PREFIX}PROPAGATIONDISABLEANS and {_DNS_VARIABLE_PREFIX}PROPAGATIONRNS, which "
                "configure the checks. Remove either this variable or those two",
            )
        )
    return DnsConfig(
        resolvers=reader.read_variable(
            _DNS_VARIABLE_PREFIX + "RESOLVERS", _parse_resolver_list, defaults.resolvers, allow_file=False
        ),
        timeout=reader.read_variable(
            _DNS_VARIABLE_PREFIX + "TIMEOUT", readers.make_seconds_reader(1, 300), defaults.timeout
        ),
        propagation_wait=propagation_wait,
        ask_authoritative=not disable_ans,
        ask_resolvers=ask_resolvers,
        follow_cname=not reader.read_variable(
            "LEGO_DISABLE_CNAME_SUPPORT", readers.read_boolean, default=False, allow_file=False
        ),
        authoritative_port=reader.read_variable(
            _DNS_VARIABLE_PREFIX + "AUTHORITATIVE_PORT", parse_port, defaults.authoritative_port
        ),
    )


def validate_lego_ca_certificates(environ: Mapping[str, str]) -> Iterator[ValidationError]:
    """Yield an error for each unusable file in `LEGO_CA_CERTIFICATES`. With such a file, no issuer is trusted."""
    for file in filter(None, environ.get("LEGO_CA_CERTIFICATES", "").split(os.pathsep)):
        if problem := check_ca_file(file):
            yield ValidationError("LEGO_CA_CERTIFICATES", f"must list files with CA certificates; '{file}' {problem}")


def with_vault_variables(
    vault: VaultConfig, environ: Mapping[str, str], errors: list[ValidationError], warnings: list[ValidationError]
) -> VaultConfig:
    """Apply the variables of OpenBao's and Vault's own clients. `ca_file` in the configuration takes precedence.

    An invalid `BAO_*` variable is only a warning, because earlier releases ignored these variables.
    """

    def read_variable(name: str, parse: Callable[[str], T], default: T) -> T:
        only_warn = name.startswith("BAO_")
        return _EnvironmentReader(environ, warnings if only_warn else errors).read_variable(
            name, parse, default, allow_file=False
        )

    ca_file = vault.ca_file or read_variable(_choose_vault_variable("CACERT", environ), readers.read_ca_file_path, None)
    return attrs.evolve(
        vault,
        ca_file=ca_file,
        namespace=read_variable(_choose_vault_variable("NAMESPACE", environ), _parse_vault_namespace, ""),
    )


def with_vault_address(section: Any, environ: Mapping[str, str]) -> Any:
    """Return the raw section `storage.vault`, with the URL that these clients would use if the file has none."""
    address = environ.get(_choose_vault_variable("ADDR", environ), "").strip()
    return {**section, "url": address} if address and isinstance(section, dict) and not section.get("url") else section


def _choose_vault_variable(name: str, environ: Mapping[str, str]) -> str:
    """Return `BAO_<name>` if that variable is set, even if empty, as OpenBao's clients do; otherwise `VAULT_<name>`."""
    return f"BAO_{name}" if f"BAO_{name}" in environ else f"VAULT_{name}"


def _parse_vault_namespace(text: str) -> str:
    if not (text.isascii() and text.isprintable()):  # it is sent in a header
        raise ValueError("must be a Vault namespace path with printable ASCII characters only")
    return text.strip("/")


@attrs.frozen
class _EnvironmentReader:
    environ: Mapping[str, str]
    errors: list[ValidationError]

    def read_variable(self, name: str, parse: Callable[[str], T], default: T, *, allow_file: bool = True) -> T:
        """Return a variable, or else the content of the file that `NAME_FILE` specifies, or else the default."""
        try:
            if text := self.environ.get(name, "").strip():
                return parse(text)
            if allow_file and (path := self.environ.get(f"{name}_FILE", "")):
                name = f"{name}_FILE"
                return parse(_read_value_file(path))
        except ValueError as error:
            self.errors.append(ValidationError(name, str(error)))
        return default


def _read_value_file(path: str) -> str:
    try:
        return read_single_value_file(path)
    except ValueError as error:
        raise ValueError(f"specifies a file that can't be read: {error}") from None


def _parse_resolver_list(text: str) -> tuple[tuple[str, int], ...]:
    """Parse `address[:port]`, separated by commas; an IPv6 address with a port must be in brackets."""
    return tuple(parse_dns_server_address(part.strip()) for part in text.split(",") if part.strip())
