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
from acme_manager.config.readers import read_port, read_server
from acme_manager.errors import Complaint
from acme_manager.net.tls_files import ca_file_problem
from acme_manager.util.files import read_value

_PREFIX = "ACME_MANAGER_DNS_"

T = TypeVar("T")


def read_dns(environ: Mapping[str, str], complaints: list[Complaint]) -> DnsConfig:
    """Read the DNS settings. An invalid value is added to `errors`, and replaced by its default."""
    defaults = DnsConfig()
    reader = _Reader(environ, complaints)
    propagation_wait = reader.read(_PREFIX + "PROPAGATIONWAIT", readers.seconds(0, 3600), defaults.propagation_wait)
    disable_ans = reader.read(_PREFIX + "PROPAGATIONDISABLEANS", readers.truth, default=False)
    ask_resolvers = reader.read(_PREFIX + "PROPAGATIONRNS", readers.truth, default=False)
    if propagation_wait and (disable_ans or ask_resolvers):
        complaints.append(
            Complaint(
                _PREFIX + "PROPAGATIONWAIT",
                "replaces the DNS propagation checks with a fixed delay. This conflicts with "
                f"{_PREFIX}PROPAGATIONDISABLEANS and {_PREFIX}PROPAGATIONRNS, which configure the checks. "
                "Remove either this variable or those two",
            )
        )
    return DnsConfig(
        resolvers=reader.read(_PREFIX + "RESOLVERS", _servers, defaults.resolvers, file=False),
        timeout=reader.read(_PREFIX + "TIMEOUT", readers.seconds(1, 300), defaults.timeout),
        propagation_wait=propagation_wait,
        ask_authoritative=not disable_ans,
        ask_resolvers=ask_resolvers,
        follow_cname=not reader.read("LEGO_DISABLE_CNAME_SUPPORT", readers.truth, default=False, file=False),
        authoritative_port=reader.read(_PREFIX + "AUTHORITATIVE_PORT", read_port, defaults.authoritative_port),
    )


def unusable_roots(environ: Mapping[str, str]) -> Iterator[Complaint]:
    """Yield an error for each unusable file in `LEGO_CA_CERTIFICATES`. With such a file, no issuer is trusted."""
    for file in filter(None, environ.get("LEGO_CA_CERTIFICATES", "").split(os.pathsep)):
        if problem := ca_file_problem(file):
            yield Complaint("LEGO_CA_CERTIFICATES", f"must list files with CA certificates; '{file}' {problem}")


def with_vault_variables(
    vault: VaultConfig, environ: Mapping[str, str], complaints: list[Complaint], objections: list[Complaint]
) -> VaultConfig:
    """Apply the variables of OpenBao's and Vault's own clients. `ca_file` in the configuration takes precedence.

    An invalid `BAO_*` variable is only a warning, because earlier releases ignored these variables.
    """

    def read_variable(name: str, parse: Callable[[str], T], default: T) -> T:
        only_warn = name.startswith("BAO_")
        return _Reader(environ, objections if only_warn else complaints).read(name, parse, default, file=False)

    ca_file = vault.ca_file or read_variable(_vault_variable("CACERT", environ), readers.certificates, None)
    return attrs.evolve(
        vault, ca_file=ca_file, namespace=read_variable(_vault_variable("NAMESPACE", environ), _namespace, "")
    )


def with_vault_address(section: Any, environ: Mapping[str, str]) -> Any:
    """Return the raw section `storage.vault`, with the URL that these clients would use if the file has none."""
    address = environ.get(_vault_variable("ADDR", environ), "").strip()
    return {**section, "url": address} if address and isinstance(section, dict) and not section.get("url") else section


def _vault_variable(name: str, environ: Mapping[str, str]) -> str:
    """Return `BAO_<name>` if that variable is set, even if empty, as OpenBao's clients do; otherwise `VAULT_<name>`."""
    return f"BAO_{name}" if f"BAO_{name}" in environ else f"VAULT_{name}"


def _namespace(text: str) -> str:
    if not (text.isascii() and text.isprintable()):  # it is sent in a header
        raise ValueError("must be a Vault namespace path with printable ASCII characters only")
    return text.strip("/")


@attrs.frozen
class _Reader:
    environ: Mapping[str, str]
    complaints: list[Complaint]

    def read(self, name: str, parse: Callable[[str], T], default: T, *, file: bool = True) -> T:
        """Return a variable, or else the content of the file that `NAME_FILE` specifies, or else the default."""
        try:
            if text := self.environ.get(name, "").strip():
                return parse(text)
            if file and (path := self.environ.get(f"{name}_FILE", "")):
                name = f"{name}_FILE"
                return parse(_content(path))
        except ValueError as error:
            self.complaints.append(Complaint(name, str(error)))
        return default


def _content(path: str) -> str:
    try:
        return read_value(path)
    except ValueError as error:
        raise ValueError(f"specifies a file that can't be read: {error}") from None


def _servers(text: str) -> tuple[tuple[str, int], ...]:
    """Parse `address[:port]`, separated by commas; an IPv6 address with a port must be in brackets."""
    return tuple(read_server(part.strip()) for part in text.split(",") if part.strip())
