"""Turns the `installs` of a token request into bindings, and decides what a token without names gets."""

from __future__ import annotations

from collections.abc import Collection

import attrs

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.binding import CertificateBinding
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import IMPORTED_ISSUER, Certificate, is_server_certificate
from acme_manager.domain.certificates.names import normalize_name
from acme_manager.domain.hosts.sharing import explain_unshareable
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MAX_INSTALLS = 100


def apply_installs(deps: NodeDeps, token: Token, old: Token | None, installs: Collection[str] | None) -> Token:
    """Return a new or changed token with its bindings. `installs` is None if the request omits that field.

    `token` has the requested owner, scopes and patterns. Raises InvalidRequest.
    """
    if installs:
        _validate_installs(token, installs)
    unbound = attrs.evolve(token, certificates=(), bindings=(), has_read_only_bindings=False)
    current = old.bindings if old and old.username == token.username else ()
    if old and old.has_copied_patterns:
        if (old.username, old.domains, old.issuers) == (token.username, token.domains, token.issuers):
            unchanged = unbound.with_bindings(current)
            grants_successor = any(_has_unbound_successor(deps, binding) for binding in current)
            if installs is None or (installs and set(installs) == set(unchanged.installs) and not grants_successor):
                return unchanged
            unbound = attrs.evolve(unbound, domains=(), issuers=())  # nobody has granted these patterns
        elif installs is None:
            return _limit_agent_without_names(unbound, old)
    if installs is None:
        bindings = list(current)
    else:
        bindings = [_bind(deps, token.username, reference.strip(), current) for reference in installs]
        _reject_reused_names(deps, token.username, bindings)
        _reject_keys_of_other_hosts(deps, token, bindings, current)
    if bindings:
        return _with_read_only_bindings(unbound, bindings)
    unbound = _limit_agent_without_names(unbound, old)
    if old and old.certificates and not unbound.domains:  # no token gets all certificates by losing its last binding
        return _with_read_only_bindings(unbound, ())
    return unbound


def _validate_installs(token: Token, installs: Collection[str]) -> None:
    if token.is_view_only:
        raise InvalidRequest("a token with the scope 'view' can't install certificates: use only 'domains'", "scope")
    if Scope.READ not in token.scope:
        raise InvalidRequest("a token with 'installs' needs the scope 'read': add that scope", "scope")
    if len(installs) > _MAX_INSTALLS:
        raise InvalidRequest(f"'installs' can have at most {_MAX_INSTALLS} certificates: use 'domains'", "installs")


def _limit_agent_without_names(token: Token, old: Token | None) -> Token:
    """Return an unbound token, which gets no certificates if it is or was an agent token, and has no `domains`.

    A token that already covers all names of its owner keeps its rights. Raises InvalidRequest for the scope `create`.
    """
    needs_names = token.rules.needs_names or (old is not None and old.rules.needs_names)
    if token.domains or not needs_names:
        return token
    if old and old.implies_all_names and old.username == token.username:
        return token
    # A token whose last certificate has moved to another owner stays editable.
    had_scope_without_names = old and old.only_installs and not old.bindings and Scope.CREATE in old.scope
    if Scope.CREATE in token.scope and not had_scope_without_names:
        raise InvalidRequest(
            "an agent token with the scope 'create' needs 'domains': list the names to allow, or '*' for all names. "
            "For a token without certificates, remove that scope",
            "domains",
        )
    return _with_read_only_bindings(token, ())


def _with_read_only_bindings(token: Token, bindings: Collection[CertificateBinding]) -> Token:
    return attrs.evolve(token, has_read_only_bindings=True).with_bindings(bindings)


def find_bound_certificate(deps: NodeDeps, binding: CertificateBinding) -> Certificate | None:
    """Return the certificate of a binding; None if that certificate was deleted."""
    candidates = filter(None, map(deps.state.certificates.get, binding.lookup_keys))
    return next((certificate for certificate in candidates if certificate.ref.uid == binding.uid), None)


def _has_unbound_successor(deps: NodeDeps, binding: CertificateBinding) -> bool:
    return find_bound_certificate(deps, binding) is None and deps.state.certificates.get(binding.key) is not None


def _reject_reused_names(deps: NodeDeps, owner: str, bindings: Collection[CertificateBinding]) -> None:
    """Raise InvalidRequest if a renamed certificate is listed under both IDs, and another now has the earlier ID."""
    granted_ids = {(binding.uid, binding.granted_id) for binding in bindings}
    for binding in bindings:
        current_id = binding.key.partition("/")[2]
        if current_id == binding.granted_id or (binding.uid, current_id) not in granted_ids:
            continue
        namesake = deps.state.certificates.get(f"{owner}/{binding.granted_id}")
        if namesake and namesake.ref.uid != binding.uid:
            raise InvalidRequest(
                f"for this token, '{binding.granted_id}' still means the certificate that was renamed to "
                f"'{current_id}'. To grant the new {namesake.key} too, update the token without "
                f"'{binding.granted_id}' first, and then with both IDs",
                "installs",
            )


def _reject_keys_of_other_hosts(
    deps: NodeDeps, token: Token, bindings: Collection[CertificateBinding], current: Collection[CertificateBinding]
) -> None:
    """Raise InvalidRequest if a token gains a certificate that its host can't install, because it lacks the key."""
    current_uids = {binding.uid for binding in current}
    for binding in bindings:
        certificate = None if binding.uid in current_uids else find_bound_certificate(deps, binding)
        if certificate is not None and certificate.key_token not in {"", token.id}:
            raise InvalidRequest(f"{certificate.key}: {explain_unshareable(certificate)}", "installs")


def _bind(deps: NodeDeps, owner: str, reference: str, current: Collection[CertificateBinding]) -> CertificateBinding:
    """Return the binding for an ID, with or without the owner, or for the domain of a certificate without a name."""
    granted = {binding.granted_id: binding for binding in current}
    issuers = {*deps.settings.issuers, IMPORTED_ISSUER}
    ids_with_domain = sorted(f"{issuer}/{normalize_name(reference)}" for issuer in issuers)
    for ids in ([reference], [reference.removeprefix(f"{owner}/")], ids_with_domain):
        kept = next((granted[id] for id in ids if id in granted), None)
        certificates = list(filter(None, (deps.state.certificates.get(f"{owner}/{id}") for id in ids)))
        bound = find_bound_certificate(deps, kept) if kept else None
        if kept and bound and not kept.names:  # the token's patterns had the names
            return kept.with_issuer_and_names(bound)
        if kept and (bound or not certificates):
            return kept
        if len(certificates) > 1:
            choices = ", ".join(certificate.key for certificate in certificates)
            raise InvalidRequest(
                f"several certificates have the domain '{reference}': choose from {choices}", "installs"
            )
        if certificates and not is_server_certificate(certificates[0]):
            return CertificateBinding.for_certificate(certificates[0]).with_first_granted_id(current)
    raise InvalidRequest(
        f"'{owner}' has no certificate '{reference}' to install: request the certificate first, and give its name, or "
        "ISSUER/DOMAIN",
        "installs",
    )
