"""Validates a certificate request before a CA is contacted, and reports all validation errors at once.

The first error is worded as in the Go program, because scripts search for its texts.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv6Address

import attrs
from msgspec.structs import replace

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import CertificateNotFound, InvalidRequest, NewKeyRequired
from acme_manager.common.storage.keys import validate_certificate_id
from acme_manager.common.util.concurrency import compute_in_thread
from acme_manager.domain.access.restrictions import check_token_restrictions, reject_installed_certificate
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import (
    REQUEST_FIELDS,
    Certificate,
    CertificateId,
    CertificateParams,
    encode_quoted_text,
)
from acme_manager.domain.certificates.keys import (
    DEFAULT_KEY_TYPE,
    csrs_have_same_key,
    parse_csr,
    parse_key_type,
    validate_csr_names,
)
from acme_manager.domain.certificates.labels import parse_labels, validate_labels
from acme_manager.domain.certificates.names import (
    SPIFFE_SCHEME,
    Identifier,
    IdentifierType,
    derive_certificate_name,
    parse_identifier,
    parse_san,
    validate_names_share_challenge_type,
)
from acme_manager.domain.certificates.validation import check_csr_for_private_ca
from acme_manager.domain.hosts.sharing import format_key_move_advice
from acme_manager.domain.limits.sizes import (
    KIB,
    MAX_CERTIFICATE_KEY_BYTES,
    MAX_CSR_BYTES,
    MAX_NAMES_BYTES,
    count_utf8_bytes,
    validate_field_sizes,
)
from acme_manager.domain.renewal.directive import RenewalRequirements
from acme_manager.domain.renewal.plan import parse_renewal_window
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.text.validation_errors import ValidationErrorCollector
from acme_manager.server.services.issuers.issuers import IssuerRegistry

# Longer texts are parsed in a thread.
_MAX_INLINE_SAN_CHARACTERS = 1000
_MAX_INLINE_CSR_CHARACTERS = 8 * KIB


async def preparse_large_san_and_csr(params: CertificateParams) -> None:
    """Parse a long name list or CSR in a thread, so that the synchronous checks find the result cached."""
    if _MAX_INLINE_CSR_CHARACTERS < len(params.csr) <= MAX_CSR_BYTES:
        with suppress(InvalidRequest):
            await compute_in_thread(parse_csr, params.csr)
    if len(params.san) > _MAX_INLINE_SAN_CHARACTERS and count_utf8_bytes(params.san) <= MAX_NAMES_BYTES:
        with suppress(InvalidRequest):  # the checks report it
            await compute_in_thread(parse_san, params.san)


def check_certificate_params(
    caller: Token,
    params: CertificateParams,
    common: CommonConfig,
    issuers: IssuerRegistry,
    stored: Certificate | None = None,
) -> Certificate:
    """Validate a request, and return the certificate in normalized form. Raises InvalidRequest, NameNotAllowed.

    `stored` is the certificate to update: values that earlier releases accepted may stay unchanged.
    """
    validate_field_sizes(params, stored)
    if not params.issuer or not params.domain:
        raise InvalidRequest(
            "missing 'issuer' and/or 'domain' parameter: set both fields", "issuer" if not params.issuer else "domain"
        )
    key_token = stored.key_token if stored else ""
    errors = ValidationErrorCollector()
    ordering_issuer = stored.next_issuer if stored and stored.issuer == params.issuer else params.issuer
    ordering_issuer = params.move_to or ordering_issuer
    if stored is not None and key_token:
        _check_key_stays_on_host(params, stored, is_manual_issuer=issuers.is_manual(ordering_issuer))
        params = attrs.evolve(params, csr="")
    errors.run_and_collect(issuers.get, ordering_issuer)
    errors.run_and_collect(check_certificate_name, params.name)
    domain = errors.run_and_collect(parse_identifier, params.domain)
    san = errors.run_and_collect(parse_san, params.san) or ()
    errors.run_and_collect(check_lifetime_and_renewal_window, params, common)
    if params.dns_challenge and params.http_challenge:
        errors.run_and_collect(validate_names_share_challenge_type, filter(None, (domain, *san)))
        errors.add_error(
            "dns_challenge", "'dns_challenge' and 'http_challenge' are mutually exclusive: remove one of them"
        )
    labels_unchanged = stored is not None and stored.labels == params.labels
    errors.run_and_collect(parse_labels if labels_unchanged else validate_labels, params.labels)
    if domain is not None and not errors.has_error_for("san"):
        if key_token:
            errors.run_and_collect(parse_key_type, params.key_type or DEFAULT_KEY_TYPE)
        else:
            errors.run_and_collect(check_csr_or_key_type, params, (domain, *san), common)
        errors.run_and_collect(check_spiffe_ids, (domain, *san), stored)
        errors.run_and_collect(check_name_spellings, (domain,), stored, "domain")
        errors.run_and_collect(check_name_spellings, san, stored, "san")
        if params.csr and not errors.has_error_for("csr") and issuers.is_private_ca(ordering_issuer):
            errors.run_and_collect(check_csr_for_private_ca, parse_csr(params.csr).der, (domain, *san))
    errors.raise_if_any()
    assert domain is not None
    fields = {name: getattr(params, name) for name in REQUEST_FIELDS}
    fields["domain"] = domain.value
    fields["reuse_key"] = _resolve_reuse_key(params, stored)
    fields["renewal_note"] = _resolve_renewal_note(params, stored)
    fields["uid"] = stored.uid if stored else ""
    fields["key_token"] = key_token
    requested = Certificate(owner=caller.username, quoted_csr=encode_quoted_text(params.csr), **fields)
    if stored is None:
        check_new_certificate_id(requested.id)
    issuers.solver_for(replace(requested, issuer=ordering_issuer))
    reject_installed_certificate(caller, requested.key)
    check_token_restrictions(caller, params.issuer, requested.identifiers)
    return requested


def _check_key_stays_on_host(params: CertificateParams, stored: Certificate, *, is_manual_issuer: bool) -> None:
    """Raise InvalidRequest if an edit would take the key from the agent that holds it. Clients may repeat the CSR."""
    advice = format_key_move_advice(stored)
    if params.csr not in {"", stored.csr}:
        raise InvalidRequest(f"an agent holds the key of {stored.key}, and sends its CSRs: omit 'csr'. {advice}", "csr")
    if is_manual_issuer:
        raise InvalidRequest(f"an agent holds the key of {stored.key}, so it needs a CA as issuer. {advice}", "issuer")


def reject_move_outside_update(params: CertificateParams) -> None:
    """Raise InvalidRequest if a new request or a declaration has `move_to`."""
    if params.move_to:
        raise InvalidRequest("'move_to' applies only to an update: remove the field, and set 'issuer'", "move_to")


def check_token_may_modify(caller: Token, existing: Certificate) -> None:
    """Check that a token may change an existing certificate. Raises NameNotAllowed, CertificateNotFound if hidden."""
    if not caller.read_access.covers(existing):
        raise CertificateNotFound(existing.id.key)
    reject_installed_certificate(caller, existing.key)
    check_token_restrictions(caller, existing.issuer, existing.identifiers)


def _resolve_reuse_key(params: CertificateParams, stored: Certificate | None) -> bool:
    """Return the value of `reuse_key` to store. The setting applies only to managed keys."""
    if params.csr:
        return False  # renewals use the same CSR, and so keep the key anyway
    if params.reuse_key is None:
        return stored is not None and stored.reuse_key
    return params.reuse_key


def _resolve_renewal_note(params: CertificateParams, stored: Certificate | None) -> str:
    """Return the note to store, as one line. Raises InvalidRequest."""
    if params.renewal_note is None:
        return stored.renewal_note if stored else ""
    note = " ".join(params.renewal_note.split())
    if not note.isprintable():
        raise InvalidRequest("'renewal_note' must be printable text", "renewal_note")
    return note


def check_certificate_name(name: str) -> None:
    """Check that the name can be part of paths and URLs. Raises InvalidRequest."""
    if "/" in name or "\\" in name:
        problem = "must not contain a path separator"
    elif name == "." or ".." in name:
        problem = "must not contain a parent directory reference"
    elif not name.isprintable():
        problem = "must not contain control characters"
    elif name in {"metadata", "attempts", "reports"}:
        problem = "is reserved for an API route: choose a different name"
    else:
        return
    raise InvalidRequest(f"invalid 'name' parameter: name \"{name}\" {problem}", "name")


def check_new_certificate_id(certificate_id: CertificateId) -> None:
    """Check that a new certificate can be stored under this ID. Raises InvalidRequest."""
    suggested_name = derive_certificate_name(certificate_id.domain)
    if suggested_name and not certificate_id.name:
        raise InvalidRequest(
            "missing 'name' parameter: a certificate whose primary name is a SPIFFE ID needs a name. "
            f"Set 'name', for example to '{suggested_name}'",
            "name",
        )
    validate_certificate_id(certificate_id)
    if count_utf8_bytes(certificate_id.key) > MAX_CERTIFICATE_KEY_BYTES:
        field = "name" if certificate_id.name else "domain"
        raise InvalidRequest(
            f"'{field}' is too long: the certificate's ID (owner/name, or owner/issuer/domain if it has no name) "
            f"is limited to {MAX_CERTIFICATE_KEY_BYTES} bytes. Give the certificate a short 'name'",
            field,
        )


def check_lifetime_and_renewal_window(params: CertificateParams, common: CommonConfig) -> None:
    """Check that lifetime and renewal window fit together. Raises InvalidRequest."""
    window = parse_renewal_window(params.renewal_days or common.cert_days_renewal)
    if params.days < 0:
        raise InvalidRequest(
            "invalid 'days' parameter: the lifetime must not be negative. Omit 'days' for the issuer's default", "days"
        )
    # A configured window that is too long is not an error: a share of the lifetime is used instead.
    if params.days and params.renewal_days and window.earliest >= params.days:
        raise InvalidRequest(
            f"'renewal_days' ({params.renewal_days}) should be lower than 'days' ({params.days}): lower "
            "'renewal_days', or omit it for the default",
            "renewal_days",
        )


def check_spiffe_ids(identifiers: Iterable[Identifier], stored: Certificate | None) -> None:
    """Raise InvalidRequest for more than one SPIFFE ID, unless the stored certificate already has all of them."""
    spiffe_ids = {identifier for identifier in identifiers if identifier.type is IdentifierType.URI}
    if len(spiffe_ids) <= 1 or (stored is not None and spiffe_ids <= set(stored.identifiers)):
        return
    raise InvalidRequest(
        f"the request has {len(spiffe_ids)} SPIFFE IDs, and SPIFFE libraries reject a certificate with more than one: "
        "request a separate certificate for each ID",
        "san",
    )


def check_name_spellings(identifiers: Iterable[Identifier], stored: Certificate | None, field: str) -> None:
    """Raise InvalidRequest for a new name that is well-formed, but that CAs refuse in this spelling."""
    held = set(stored.identifiers) if stored else set()
    for identifier in identifiers:
        problem = "" if identifier in held else _describe_wrong_spelling(identifier)
        if problem:
            raise InvalidRequest(f'invalid name "{identifier}": {problem}', field)


def _describe_wrong_spelling(identifier: Identifier) -> str:
    if identifier.type is IdentifierType.URI:
        trust_domain = identifier.value.removeprefix(SPIFFE_SCHEME).partition("/")[0]
        if "" in trust_domain.split("."):
            return "remove the extra dot from the trust domain of the SPIFFE ID"
    if identifier.type is IdentifierType.IP and ":" in identifier.value:
        mapped_address = IPv6Address(identifier.value).ipv4_mapped
        if mapped_address is not None:
            return f"this is an IPv4-mapped IPv6 address. Request {mapped_address} instead"
    return ""


def check_csr_or_key_type(params: CertificateParams, identifiers: tuple[Identifier, ...], common: CommonConfig) -> None:
    """Check that the CSR is for these names, or that we can create that type of key. Raises InvalidRequest."""
    if params.csr:
        validate_csr_names(parse_csr(params.csr), identifiers)
    elif not common.server_managed_keys:
        raise InvalidRequest(
            "missing 'csr' parameter: send a CSR, because this server generates no keys (common.server_managed_keys)",
            "csr",
        )
    else:
        parse_key_type(params.key_type or DEFAULT_KEY_TYPE)


def check_csr_has_new_key(
    requirements: RenewalRequirements,
    requested: Certificate,
    existing: Certificate,
    reason: RevocationReason | None = None,
) -> None:
    """Raise InvalidRequest for a CSR with the existing key, if that key must be replaced."""
    if requested.csr and existing.csr and csrs_have_same_key(requested.csr, existing.csr):
        if requirements.new_key:
            raise NewKeyRequired(
                f"the CSR uses the key that bulk operation {requirements.new_key} is replacing: create a new key, "
                "and send a CSR for the new key"
            )
        if reason is RevocationReason.keyCompromise or existing.revoked_at:
            raise NewKeyRequired("the CSR uses the compromised key: create a new key, and send a CSR for the new key")
