"""Masks secrets in a program's output, which may repeat the values of its environment variables."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address
from typing import Any
from urllib.parse import quote, quote_plus

from acme_manager.common.util.files import read_single_value_file

_MASK = "****"
_MIN_SECRET_LENGTH = 4  # masking shorter values would blank out much of the output
_SECRET_VARIABLE_NAME = re.compile("TOKEN|SECRET|PASS|KEY|CREDENTIAL|AUTH", re.IGNORECASE)
_FILE_SUFFIX = "_FILE"  # such a variable has the path of a file that contains the value
_PATH_SUFFIX = "_PATH"  # such a variable has only a path: KEY_PATH is not a key
# Settings of the included destinations. They say where an object or a login is, and are not secret themselves.
_LOCATION_VARIABLES = {
    "AZURE_CERTIFICATE_NAME",
    "GOOGLE_CERTIFICATE_NAME",
    "GOOGLE_CLOUD_PROJECT",
    "GOOGLE_LOCATION",
    "PFX_PATH",
    "SECRET_NAME",
    "SECRET_NAMESPACE",
    "KUBECONFIG",
    "KUBERNETES_SERVICE_HOST",
    "KUBERNETES_SERVICE_PORT",
    "TAKE_OVER",
}
_PUBLIC_SUFFIXES = ("_PROVIDER", "_REGION")  # variables with identifiers such as route53 or eu-west-1
_IDENTIFIER = re.compile(r"[a-z][a-z0-9_-]{1,31}")
_HARMLESS_VALUE = re.compile(
    r"(https?://)?([a-z0-9_-]+\.)+[a-z]{2,}(:[0-9]+)?/?|(/[\w.-]+)+/?|[0-9]{1,5}[a-z]?|[a-z_]+"
)

# The end of a program's output may begin within a key.
_PRIVATE_KEY_PEM = re.compile(
    r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)"
    r"|\A[\w+/=\s\\]+-----END [A-Z ]*PRIVATE KEY-----",
    re.DOTALL,
)


class SecretMasker:
    """Masks the values of environment variables, except the names, addresses and numbers that explain an error."""

    def __init__(self, env: Mapping[str, str]) -> None:
        spellings = {
            spelling
            for value in _list_possible_secrets(env)
            for line in value.splitlines()
            for spelling in _list_encoded_variants(line)
        }
        longest_first = sorted(
            (spelling for spelling in spellings if len(spelling) >= _MIN_SECRET_LENGTH), key=len, reverse=True
        )
        self._secret_pattern = re.compile("|".join(map(re.escape, longest_first))) if longest_first else None

    def mask_text(self, text: str) -> str:
        """Return a text with the secrets and all private keys masked."""
        text = _PRIVATE_KEY_PEM.sub(_MASK, text)
        return text if self._secret_pattern is None else self._secret_pattern.sub(_MASK, text)

    def mask_json(self, value: Any) -> Any:
        """Return a JSON document with the secrets masked in all of its strings."""
        if isinstance(value, str):
            return self.mask_text(value)
        if isinstance(value, dict):
            return {name: self.mask_json(member) for name, member in value.items()}
        return [self.mask_json(item) for item in value] if isinstance(value, list) else value


def is_location_variable(name: str, value: str) -> bool:
    """Return True if an environment variable only locates a file or an object, and therefore can't be a secret."""
    return name in _LOCATION_VARIABLES or (name.endswith((_PATH_SUFFIX, _FILE_SUFFIX)) and value.startswith("/"))


def _list_possible_secrets(env: Mapping[str, str]) -> Iterator[str]:
    """Yield the values that may be secret, also those in files."""
    for name, value in env.items():
        if name.endswith(_FILE_SUFFIX):
            with suppress(ValueError):  # only the program can read it
                yield read_single_value_file(value)
        elif is_location_variable(name, value):
            continue
        elif _SECRET_VARIABLE_NAME.search(name) or not (
            _is_harmless_value(value) or _is_public_identifier(name, value)
        ):
            yield value


def _is_public_identifier(name: str, value: str) -> bool:
    """Return True for the name of a provider or a region. In other variables, a word with digits may be a password."""
    return name.endswith(_PUBLIC_SUFFIXES) and _IDENTIFIER.fullmatch(value) is not None


def _is_harmless_value(value: str) -> bool:
    if _HARMLESS_VALUE.fullmatch(value):
        return True
    with suppress(ValueError):
        return bool(ip_address(value.strip("[]")))
    return False


def _list_encoded_variants(line: str) -> Iterator[str]:
    """Yield the forms in which programs may print a text: unchanged, JSON-escaped and URL-encoded."""
    yield from (line, line.strip(), json.dumps(line)[1:-1], json.dumps(line, ensure_ascii=False)[1:-1])
    octets = os.fsencode(line)
    yield from (quote(octets), quote(octets, safe=""), quote_plus(octets))
