"""Configures the content of the private CA's certificates: the PKI engine's roles, and the CRL distribution point."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

import structlog
from cryptography import x509

from acme_manager.common.config.model import VAULT_PKI, Config, IssuerConfig
from acme_manager.common.errors import IssuanceFailed
from acme_manager.domain.private_ca.builtin import MAX_LEAF_DAYS, can_sign_crls
from acme_manager.domain.private_ca.common_name import EXPLICIT_NAMES_ROLE_SUFFIX
from acme_manager.domain.private_ca.crl_location import build_crl_url
from acme_manager.server.issuance.pki_engine import PkiEngineApi

_log = structlog.get_logger(__name__)

DEFAULT_ROLE_DAYS = 32  # the engine's default, because the roles set no `ttl`
DEFAULT_ROLE_MAX_DAYS = 90
_COMMON_ROLE_SETTINGS = {
    # Tokens and teams limit the names, so the roles don't.
    "allow_any_name": True,
    "enforce_hostnames": False,
    "allowed_uri_sans": ["*"],
    "require_cn": False,
    "key_type": "any",
    # The engine's default adds usages that RFC 8813 and RFC 8410 forbid for EC and Ed25519 keys.
    "key_usage": ["DigitalSignature"],
    "basic_constraints_valid_for_non_ca": True,  # an X.509-SVID must have cA=false
    "not_before_duration": "1h",  # as at public CAs: the clocks of some clients are behind
}
ROLES: Mapping[str, Mapping[str, Any]] = {
    "servers": {**_COMMON_ROLE_SETTINGS, "server_flag": True, "client_flag": False},
    "clients": {**_COMMON_ROLE_SETTINGS, "server_flag": False, "client_flag": True},
    # An X.509-SVID must have both purposes.
    "workloads": {
        **_COMMON_ROLE_SETTINGS,
        "server_flag": True,
        "client_flag": True,
    },
}


def find_builtin_max_days(config: Config, issuer_name: str) -> int:
    """Return the longest lifetime that an issuer of the built-in private CA grants; 0 for any other issuer."""
    issuer = config.issuers.get(issuer_name)
    if issuer is None or issuer.type != VAULT_PKI or config.embedded is None:
        return 0
    same_engine = [other for other in config.issuers.values() if other.engine == issuer.engine]
    return min(_compute_role_max_days(issuer.role, same_engine), issuer.max_days or MAX_LEAF_DAYS)


def _compute_role_max_days(role: str, issuers: Collection[IssuerConfig]) -> int:
    configured = [issuer.max_days or issuer.default_days for issuer in issuers if issuer.role == role]
    return min(max([DEFAULT_ROLE_MAX_DAYS, *configured]), MAX_LEAF_DAYS)


async def write_roles(engine: PkiEngineApi, issuers: Collection[IssuerConfig]) -> None:
    """Create or replace the roles. Each allows the longest lifetime that is configured for one of its issuers."""
    for name, role in ROLES.items():
        settings = {**role, "max_ttl": f"{24 * _compute_role_max_days(name, issuers)}h"}
        variant_settings = {**settings, "use_csr_common_name": False, "use_csr_sans": False}
        await engine.send_request("POST", f"roles/{name}{EXPLICIT_NAMES_ROLE_SUFFIX}", variant_settings)
        await engine.send_request("POST", f"roles/{name}", settings)


async def set_distribution_point(engine: PkiEngineApi, issuer_id: str, base_url: str) -> None:
    """Make an issuer of the engine name its CRL in the certificates that it signs; with no `base_url`, stop that."""
    issuer = await engine.send_request("GET", f"issuer/{issuer_id}")
    certificate = x509.load_pem_x509_certificate(issuer["certificate"].encode())
    urls = [build_crl_url(base_url, certificate)] if base_url and can_sign_crls(certificate) else []
    if (issuer.get("crl_distribution_points") or []) == urls:
        return
    # The request resets the settings that it leaves out, and the engine refuses an empty name.
    unchanged = {name: issuer[name] for name in ("issuer_name", "usage", "leaf_not_after_behavior") if issuer.get(name)}
    try:
        await engine.send_request("POST", f"issuer/{issuer_id}", {**unchanged, "crl_distribution_points": urls})
    except IssuanceFailed as error:  # the CA must go on signing
        _log.warning(
            "the CRL distribution point was not set because of an error, so new certificates may lack the CRL's URL: "
            "check common.crl_base_url",
            url=base_url,
            error=str(error),
        )
