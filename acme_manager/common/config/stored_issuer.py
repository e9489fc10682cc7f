"""Issuers that administrators manage through the API: their fields, and the rules for these fields.

The fields are the keys of `issuer.<name>` that name no file, no external store and no path in Vault.
"""

from __future__ import annotations

from collections.abc import Iterator

import attrs

from acme_manager.common.config.http_stores import BUILTIN_RESPONDERS
from acme_manager.common.config.known_cas import KNOWN_CAS
from acme_manager.common.config.model import ACME, VAULT_PKI, IssuerConfig
from acme_manager.common.config.schema import parse_section
from acme_manager.common.errors import InvalidRequest, ValidationError, raise_validation_errors
from acme_manager.common.portable.pki_blocks import PkiFileError
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.domain.limits.sizes import KIB, limited_list_field, limited_text_field, validate_field_sizes
from acme_manager.domain.orders.http_challenge import to_display_challenge_name, to_stored_challenge_name

_ACME_FIELDS = (
    "ca_dir_url",
    "contact",
    "kid",
    "hmac",
    "ca_bundle",
    "dns_challenge",
    "http_challenge",
    "preferred_chain",
    "default_profile",
)


@attrs.frozen(kw_only=True)
class IssuerParams:
    """The body of PUT `/api/v1/issuers/{name}`. Fields that are not listed here are as in `config.yml`.

    - `type`: `acme`, or `vault-pki` for the built-in private CA.
    - `kid`, `hmac`: the EAB credentials. `hmac` is never returned. If omitted, it keeps its value, unless
      `ca_dir_url`, `ca_bundle` or `kid` changes.
    - `ca_bundle`: root certificates in PEM, which are trusted for connections to the CA.
    - `dns_challenge`: `auto`, or the name of DNS credentials.
    - `http_challenge`: `builtin` or `tls-alpn-01`. Without either challenge, DNS-01 is used for wildcards and if DNS
      credentials cover all names, and otherwise HTTP-01.
    - `role`: for the private CA, `servers`, `clients` or `workloads`.
    - `restricted`: by default true for the private CA and for an issuer that is already restricted.
    """

    type: str = ACME
    ca_dir_url: str = ""
    contact: str = ""
    kid: str = ""
    hmac: str = attrs.field(default="", repr=False)
    ca_bundle: str = limited_text_field(32 * KIB)
    dns_challenge: str = ""
    http_challenge: str = ""
    role: str = ""
    description: str = ""
    restricted: bool | None = None
    preferred_chain: str = ""
    default_profile: str = ""
    default_key_type: str = ""
    default_days: int = 0
    max_days: int = 0
    fallback: tuple[str, ...] = limited_list_field(KIB, 10)


@attrs.frozen(kw_only=True)
class IssuerUpdateParams:
    """The name of an issuer, and the new values of all its settings that can rule out a renewal."""

    id: str = ""
    ca_dir_url: str = ""
    dns_challenge: str = ""
    http_challenge: str = ""
    default_profile: str = ""
    default_days: int = 0
    max_days: int = 0


def apply_issuer_update(current: IssuerConfig, update: IssuerUpdateParams) -> IssuerConfig:
    """Return an issuer with the settings of an update. Raises InvalidRequest."""
    validate_field_sizes(update)
    values = attrs.asdict(update, filter=attrs.filters.exclude("id"))
    parsed = build_issuer_config(current.name, IssuerParams(type=current.type, role=current.role, **values))
    return attrs.evolve(current, **{field: getattr(parsed, field) for field in values})


def normalize_issuer(params: IssuerParams, current: IssuerParams | None) -> IssuerParams:
    """Return the issuer to store, with the secret that is kept from `current`. Raises InvalidRequest."""
    validate_field_sizes(params)
    is_restricted_by_default = params.type == VAULT_PKI or bool(current and current.restricted)
    params = attrs.evolve(
        params,
        type=params.type or ACME,
        kid=params.kid.strip(),
        hmac=params.hmac.strip(),
        default_profile=params.default_profile.strip(),
        default_key_type=params.default_key_type.strip().lower(),
        ca_bundle=_normalize_ca_bundle(params.ca_bundle),
        http_challenge=to_display_challenge_name(params.http_challenge),
        restricted=is_restricted_by_default if params.restricted is None else params.restricted,
    )
    if current is not None and not params.hmac and _get_eab_destination(params) == _get_eab_destination(current):
        params = attrs.evolve(params, hmac=current.hmac)
    config = build_issuer_config("", params)
    problems = list(_check_acme_fields(params, current) if params.type == ACME else _check_private_ca_fields(params))
    if current is not None and params.type != current.type:
        problems.insert(0, ("type", "can't be changed: add another issuer, and move the certificates to that issuer"))
    elif current is not None and current.type == VAULT_PKI and params.role != current.role:
        problem = (
            f"must stay '{current.role}', because renewals would change the purpose of the issuer's certificates: "
            "add another issuer for the new purpose"
        )
        problems.append(("role", problem))
    if not config.has_valid_contacts:
        problems.append(("contact", "must be an email address, like admin@example.com"))
    if params.default_days > params.max_days > 0:
        problems.append(("default_days", f"must not exceed the maximum lifetime ({params.max_days})"))
    raise_validation_errors([ValidationError(field, f"'{field}' {problem}") for field, problem in problems])
    return params


def build_issuer_config(name: str, params: IssuerParams) -> IssuerConfig:
    """Return an issuer as a part of the configuration, parsed by the rules of the file. Raises InvalidRequest."""
    section = attrs.asdict(params) | {"ca_bundle": None, "eab": bool(params.kid), "fallback": list(params.fallback)}
    config, problems = parse_section(section, IssuerConfig, name=name)
    if config is None:
        errors = [ValidationError(str(path[0]), f"'{path[0]}' {problem}") for path, problem in problems]
        raise InvalidRequest(errors[0].message, errors[0].where, errors)
    return attrs.evolve(config, ca_bundle_pem=params.ca_bundle, is_stored=True)


def _get_eab_destination(params: IssuerParams) -> tuple[str, ...]:
    return params.ca_dir_url, params.ca_bundle, params.kid


def _normalize_ca_bundle(text: str) -> str:
    if not text.strip():
        return ""
    try:
        file = PkiFile(text.encode(errors="replace"), decrypt=False)
        file.require_certificates()
        return "".join(file.require_pem_blocks("CERTIFICATE"))
    except PkiFileError as error:
        advice = "" if "BEGIN" in text else ". Use the content of the file, not its path"
        raise InvalidRequest(f"'ca_bundle' {error}{advice}", "ca_bundle") from None


def _check_acme_fields(params: IssuerParams, current: IssuerParams | None) -> Iterator[tuple[str, str]]:
    if not params.ca_dir_url:
        yield "ca_dir_url", "is missing: the URL of the CA's ACME directory"
    if params.role:
        yield "role", f"is only valid for the private CA (type {VAULT_PKI})"
    requires_eab = any(ca.requires_eab and ca.ca_dir_url == params.ca_dir_url for ca in KNOWN_CAS.values())
    if not params.kid and (params.hmac or requires_eab):
        yield "kid", "is missing: the EAB key ID from the CA's portal"
    if params.kid and not params.hmac:
        if current is not None and current.hmac:
            yield "hmac", "is required again, because the directory URL, the CA bundle or the EAB key ID has changed"
        else:
            yield "hmac", "is missing: the EAB HMAC key from the CA's portal"
    if params.dns_challenge and params.http_challenge:
        yield "http_challenge", "can't be used together with 'dns_challenge': remove one of the two fields"
    elif to_stored_challenge_name(params.http_challenge) not in {"", *BUILTIN_RESPONDERS}:
        yield "http_challenge", f"must be {' or '.join(map(to_display_challenge_name, BUILTIN_RESPONDERS))}"


def _check_private_ca_fields(params: IssuerParams) -> Iterator[tuple[str, str]]:
    for field in _ACME_FIELDS:
        if getattr(params, field):
            yield field, "is only valid for an ACME CA: remove this field"
