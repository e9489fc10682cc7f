"""Gives a destination's program the certificate as a PKCS#12 file, if the program's variables include a password.

The file is always encrypted, and the request omits the password: unlike a PEM key, the file can't be masked in the
output of a program that prints its request.
"""

from __future__ import annotations

import base64
import secrets
from collections.abc import Mapping

from acme_manager.common.config.readers import read_boolean
from acme_manager.domain.certificates.chain import PemBundle, build_pkcs12

_PASSWORD_VARIABLE = "PKCS12_PASSWORD"  # noqa: S105
_LEGACY_VARIABLE = "PKCS12_LEGACY"
_PROGRAMS_WITH_ONE_TIME_PASSWORD = ("azure-key-vault",)  # the target decrypts the file, and discards the password


def generate_pkcs12_defaults(program: str) -> dict[str, str]:
    """Return the default variables of a program that needs PKCS#12 only for transport; empty for other programs."""
    if program not in _PROGRAMS_WITH_ONE_TIME_PASSWORD:
        return {}
    return {_PASSWORD_VARIABLE: secrets.token_urlsafe(), _LEGACY_VARIABLE: "1"}


def read_legacy_setting(env: Mapping[str, str]) -> bool:
    """Return whether the variables ask for 3DES and SHA-1. Raises ValueError if the setting is invalid."""
    try:
        is_legacy = read_boolean(env.get(_LEGACY_VARIABLE) or False)
    except ValueError:
        raise ValueError(f'{_LEGACY_VARIABLE} must be "1" or "0"') from None
    if is_legacy and not env.get(_PASSWORD_VARIABLE):
        raise ValueError(f"{_LEGACY_VARIABLE} needs {_PASSWORD_VARIABLE} in 'env'")
    return is_legacy


def build_pkcs12_field(payload: Mapping[str, object], env: Mapping[str, str]) -> dict[str, str]:
    """Return the field `pkcs12` of a `deploy` request; empty without a password. Blocks. Raises ValueError."""
    is_legacy = read_legacy_setting(env)
    password = env.get(_PASSWORD_VARIABLE)
    if not password:
        return {}
    if not payload["key"]:
        raise ValueError("the destination needs a PKCS#12 file, but this host lacks the certificate's private key")
    bundle = PemBundle(certificate=str(payload["certificate"]), chain=str(payload["chain"]), key=str(payload["key"]))
    content = build_pkcs12(bundle, str(payload["domain"]), password, legacy=is_legacy)
    return {"pkcs12": base64.b64encode(content).decode()}
