"""DNS credentials that administrators manage through the API: their fields, and the rules for these fields."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from urllib.parse import urlsplit

import attrs

from acme_manager.common.config import readers
from acme_manager.common.config.dns_provider_forms import (
    DNS_PROVIDER_FORMS,
    DnsProviderField,
    DnsProviderForm,
)
from acme_manager.common.config.model import DnsCredentials, normalize_zone_name
from acme_manager.common.errors import InvalidRequest, ValidationError, raise_validation_errors
from acme_manager.domain.limits.sizes import (
    KIB,
    MAX_TEXT_BYTES,
    count_utf8_bytes,
    limited_list_field,
    truncate_text,
    validate_field_sizes,
)
from acme_manager.domain.text.encoding import parse_json_object_or_none
from acme_manager.domain.text.sanitize import contains_private_key

_MAX_MULTILINE_BYTES = 8 * KIB
_MAX_QUOTED_CHARACTERS = 64
_GOOGLE_OAUTH_URLS = ("https://oauth2.googleapis.com/token", "https://accounts.google.com/o/oauth2/token")


@attrs.frozen(kw_only=True)
class DnsCredentialsParams:
    """The body of PUT `/api/v1/dns/credentials/{name}`.

    - `provider`: a provider of GET `/api/v1/dns/provider-forms`.
    - `zones`: the DNS zones in which the credentials are used; at least one.
    - `owners`: patterns of the owners who may use the credentials; `[]` for all owners. If omitted, the owners stay.
    - `fields`: the provider's fields by name. An omitted secret keeps its value, unless the provider or an address
      changes.
    """

    provider: str = ""
    zones: tuple[str, ...] = limited_list_field(16 * KIB, 500)
    owners: tuple[str, ...] = limited_list_field(4 * KIB, 100)
    fields: dict[str, str] = attrs.field(factory=dict, repr=False)


@attrs.frozen(kw_only=True)
class DnsCredentialsUpdateParams:
    """The name of DNS credentials, and all zones and owners that the credentials would have."""

    id: str = ""
    zones: tuple[str, ...] = limited_list_field(16 * KIB, 500)
    owners: tuple[str, ...] = limited_list_field(4 * KIB, 100)


def normalize_dns_credentials_update(update: DnsCredentialsUpdateParams) -> DnsCredentialsUpdateParams:
    """Return an update with its zones as they would be stored. Raises InvalidRequest."""
    validate_field_sizes(update)
    errors: list[ValidationError] = []
    zones = _read_zones(update.zones, errors)
    raise_validation_errors(errors)
    return attrs.evolve(update, zones=zones)


def normalize_dns_credentials(
    params: DnsCredentialsParams, current: DnsCredentialsParams | None
) -> DnsCredentialsParams:
    """Return the credentials to store, with the secrets that are kept from `current`. Raises InvalidRequest."""
    validate_field_sizes(params)
    form = DNS_PROVIDER_FORMS.get(params.provider)
    if form is None:
        raise InvalidRequest(
            f"'provider' must be one of {', '.join(sorted(DNS_PROVIDER_FORMS))}. Configure other providers under "
            "dns_credentials in config.yml",
            "provider",
        )
    errors: list[ValidationError] = []
    zones = _read_zones(params.zones, errors)
    if not all(owner.strip() and owner.isprintable() for owner in params.owners):
        errors.append(ValidationError("owners", "'owners' must contain owner names or patterns, like team-*"))
    current_values = current.fields if current and current.provider == params.provider else {}
    values = _read_fields(form, params.fields, current_values, errors)
    raise_validation_errors(errors)
    return attrs.evolve(params, zones=zones, fields=values)


def build_dns_credentials(name: str, params: DnsCredentialsParams) -> DnsCredentials:
    """Return normalized credentials as a part of the configuration."""
    return DnsCredentials(
        name=name,
        provider=params.provider,
        env=params.fields,
        zones=params.zones,
        owners=params.owners,
        is_stored=True,
    )


def select_fields(params: DnsCredentialsParams, *, secret: bool) -> dict[str, str]:
    """Return either the secret fields or the other fields of normalized credentials."""
    form = DNS_PROVIDER_FORMS[params.provider]
    return {field.name: params.fields[field.name] for field in form.fields if field.secret == secret}


def _read_zones(texts: tuple[str, ...], errors: list[ValidationError]) -> tuple[str, ...]:
    if not texts:
        errors.append(ValidationError("zones", "'zones' is missing: name at least one DNS zone, like example.com"))
    zones = []
    for text in texts:
        try:
            zones.append(normalize_zone_name(text))
        except ValueError as error:
            errors.append(ValidationError("zones", f"'{truncate_text(text, _MAX_QUOTED_CHARACTERS)}' {error}"))
            break
    return tuple(dict.fromkeys(zones))


def _read_fields(
    form: DnsProviderForm, sent: Mapping[str, str], current: Mapping[str, str], errors: list[ValidationError]
) -> dict[str, str]:
    values = {field.name: sent.get(field.name, "").strip() or field.default for field in form.fields}
    unknown_names = sent.keys() - values.keys()
    if unknown_names:
        name = truncate_text(min(unknown_names), _MAX_QUOTED_CHARACTERS)
        errors.append(ValidationError("fields", f"'{name}' is not a field of {form.title}: use {', '.join(values)}"))
    changed_addresses = [
        field.name for field in form.fields if field.address and values[field.name] != current.get(field.name)
    ]
    for field in form.fields:
        location = f"fields.{field.name}"
        if field.secret and current and not values[field.name]:
            if changed_addresses:
                message = f"{field.name} is required again, because {changed_addresses[0]} has changed"
                errors.append(ValidationError(location, message))
            else:
                values[field.name] = current[field.name]
            continue
        try:
            check_field_value(field, values[field.name])
        except ValueError as error:
            errors.append(ValidationError(location, f"{field.name} {error}"))
    return values


def check_field_value(field: DnsProviderField, value: str) -> None:
    """Raise ValueError for an invalid value. The message never contains the value."""
    max_bytes = _MAX_MULTILINE_BYTES if field.multiline else MAX_TEXT_BYTES
    if not value:
        raise ValueError("is required")
    if count_utf8_bytes(value) > max_bytes:
        raise ValueError(f"must have at most {max_bytes} bytes")
    if field.name == "RFC2136_TSIG_SECRET" and "{" in value:
        raise ValueError(
            "is a whole BIND key file: give only the text between the quotes after 'secret'. The key's name and "
            "algorithm have their own fields"
        )
    if not ("".join(value.split()) if field.multiline else value).isprintable():
        raise ValueError("contains a line break or an invisible character: copy the value again as plain text")
    if not field.secret and contains_private_key(value):
        raise ValueError("must not contain a private key")
    if field.choices and value not in field.choices:
        raise ValueError(f"must be one of {', '.join(field.choices)}")
    if field.name in _FORMAT_CHECKS:
        _FORMAT_CHECKS[field.name](value)


def _check_api_url(url: str) -> None:
    parts = urlsplit(readers.read_http_url(url))
    if parts.query or parts.fragment:
        raise ValueError("must be a URL without '?' and '#'")


def _check_google_key(text: str) -> None:
    """Accept only a service account key. Google's other types of credentials can name files, programs and URLs."""
    key = parse_json_object_or_none(text.encode()) or {}
    # Go's JSON decoder ignores case, so another spelling of a member could override the checked member.
    has_plain_names = all(name.isascii() and name.islower() for name in key)
    if not (has_plain_names and key.get("type") == "service_account" and key.get("token_uri") in _GOOGLE_OAUTH_URLS):
        raise ValueError("must be the unchanged content of a service account's JSON key file")


_FORMAT_CHECKS: Mapping[str, Callable[[str], None]] = {
    "HTTPREQ_ENDPOINT": _check_api_url,
    "PDNS_API_URL": _check_api_url,
    "GCE_SERVICE_ACCOUNT": _check_google_key,
}
