"""Describes which peers reject a certificate after its issuer has changed. All previews share this rule."""

from __future__ import annotations

from acme_manager.config.known_cas import KNOWN_CAS
from acme_manager.config.model import VAULT_PKI, IssuerConfig
from acme_manager.services.issuers.private_ca_roles import ROLES


def describe_trust_changes(source: IssuerConfig | None, target: IssuerConfig | None) -> list[str]:
    """Return warnings without a final period. An issuer is None if it is not configured, as for imports."""
    if target is None or target == source:
        return []
    has_custom_role = target.type == VAULT_PKI and target.role not in ROLES
    lost_purposes = set() if has_custom_role else _get_purposes(source) - _get_purposes(target)
    warnings = [
        f"'{target.name}' is not for {purpose} certificates, so peers may reject TLS handshakes as a {purpose}"
        for purpose in sorted(lost_purposes)
    ]
    root_warning = _describe_root_change(source, target)
    return [*warnings, root_warning] if root_warning else warnings


def _get_purposes(issuer: IssuerConfig | None) -> set[str]:
    """Return the purposes of a built-in role. All other issuers count as issuers of server certificates."""
    if issuer is None or issuer.type != VAULT_PKI or issuer.role not in ROLES:
        return {"server"}
    return {purpose for purpose in ("server", "client") if ROLES[issuer.role][f"{purpose}_flag"]}


def _describe_root_change(source: IssuerConfig | None, target: IssuerConfig) -> str:
    if target.type == VAULT_PKI:
        if source is not None and source.type == VAULT_PKI and source.engine == target.engine:
            return ""
        return f"'{target.name}' is a private CA, so browsers and other clients without its root will get TLS errors"
    if source is not None and source.type == VAULT_PKI:
        return f"'{source.name}' is a private CA, so clients that trust only its root will get TLS errors"
    if source is not None and source.ca_dir_url == target.ca_dir_url:
        return ""
    if target.ca_dir_url == KNOWN_CAS["letsencrypt-staging"].ca_dir_url:
        return f"'{target.name}' uses a staging CA, so browsers and other clients will get TLS errors"
    if source is not None and source.name == target.name:
        return f"'{target.name}' gets another directory URL, so clients must trust that CA before the next renewal"
    return ""
