"""Determines whether a private CA's role issues certificates for servers, for clients, or for both."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import trio

from acme_manager.common.errors import AcmeManagerError
from acme_manager.server.services.features.private_ca.engine_ca import EnginePrivateCa
from acme_manager.server.services.issuers.private_ca_roles import ROLES

_ROLE_READ_TIMEOUT_SECONDS = 1.0  # a form waits for it


class CertificatePurpose(enum.StrEnum):
    """The side of a TLS connection that a certificate identifies."""

    SERVER = "server"
    CLIENT = "client"


async def read_role_purposes(ca: EnginePrivateCa, role_name: str) -> frozenset[CertificatePurpose]:
    """Return the purposes of a role's certificates. If the role can't be read, return both, as is a role's default."""
    return list_role_purposes(await read_role(ca, role_name))


async def read_role(ca: EnginePrivateCa, role_name: str) -> Mapping[str, Any]:
    """Return a role's settings, or no settings if the role can't be read. A built-in role's lifetimes are omitted."""
    role: Mapping[str, Any] = ROLES.get(role_name, {}) if ca.built_in else {}
    if not role:
        with trio.move_on_after(_ROLE_READ_TIMEOUT_SECONDS), suppress(AcmeManagerError):
            role = await ca.engine.read_if_allowed(f"roles/{role_name}")
    return role


def list_role_purposes(role: Mapping[str, Any]) -> frozenset[CertificatePurpose]:
    """Return the purposes that a role's settings allow."""
    purposes = frozenset(purpose for purpose in CertificatePurpose if role.get(f"{purpose}_flag", True))
    return purposes or frozenset(CertificatePurpose)  # without either flag, `ext_key_usage` decides
