"""Settings from environment variables, such as `BAO_*` and `VAULT_*`.

Invalid values, which the Go original silently replaces by defaults, are errors here.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeVar

import attrs

from acme_manager.common.config import readers
from acme_manager.common.config.vault import VaultConfig
from acme_manager.common.errors import ValidationError
from acme_manager.common.net.tls_files import check_ca_file
from acme_manager.common.util.files import read_single_value_file

T = TypeVar("T")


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
        return EnvironmentReader(environ, warnings if only_warn else errors).read_variable(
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
class EnvironmentReader:
    """Parses variables, and appends their validation errors to `errors`."""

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
