"""Validates a stored issuer or stored DNS credentials against the rest of the installation."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator

import attrs
from msgspec.structs import replace

from acme_manager.common.build import format_install_command
from acme_manager.common.config.dns_provider_forms import DNS_PROVIDER_FORMS, DnsProviderForm
from acme_manager.common.config.model import AUTO, VAULT_PKI, Config
from acme_manager.common.config.stored_dns_credentials import (
    DnsCredentialsParams,
    normalize_dns_credentials,
)
from acme_manager.common.config.stored_entries import without_stored_entries
from acme_manager.common.config.stored_issuer import IssuerParams, normalize_issuer
from acme_manager.common.errors import ConfigInvalid, Conflict, InvalidRequest, ValidationError, raise_validation_errors
from acme_manager.domain.certificates.certificate import IMPORTED_ISSUER
from acme_manager.domain.private_ca.builtin import MAX_LEAF_DAYS
from acme_manager.server.dns.challenge import split_challenge_type_and_provider
from acme_manager.server.dns.credentials import DnsProviderReference
from acme_manager.server.dns.providers import DnsProviderInfo, ProviderSupportTier
from acme_manager.server.dns.registry import validate_new_credentials
from acme_manager.server.services.issuer_settings.store import IssuerSettingsStore
from acme_manager.server.services.issuers.private_ca_roles import ROLES
from acme_manager.server.services.runtime.dependencies import NodeDeps

MAX_ENTRIES_PER_KIND = 100
_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


@attrs.frozen(eq=False, repr=False)
class IssuerSettingsValidator:
    """Checks an entry without saving it, on any node. The checks raise InvalidRequest and Conflict."""

    _deps: NodeDeps
    _store: IssuerSettingsStore

    @property
    def _config(self) -> Config:
        return self._deps.settings.config

    def list_provider_forms(self) -> list[DnsProviderForm]:
        """Return the forms of the providers that this node can run. A plugin with a provider's name hides the form.

        Without lego, lexicon runs only existing credentials, whose forms are marked `edit_only`.
        """
        providers = {provider.name: provider for provider in self._deps.solvers.list_providers()}
        used_providers = {credentials.provider for credentials in self._store.record.dns_credentials.values()}
        forms = []
        for name, form in DNS_PROVIDER_FORMS.items():
            provider = providers.get(name)
            if provider is None or not can_run_form(provider, form):
                continue
            if provider.source != "lexicon":
                forms.append(form)
            elif name in used_providers:
                forms.append(replace(form, edit_only=True))
        return forms

    def validate_issuer(
        self,
        name: str,
        params: IssuerParams,
        planned_issuers: Collection[str] = (),
        planned_credentials: Collection[str] = (),
    ) -> IssuerParams:
        """Return the issuer as it would be stored. The issuer may refer to planned entries, which don't exist yet."""
        stored = self._store.record.issuers
        self._require_storable(name, stored, without_stored_entries(self._config).issuers)
        _reject_reserved_issuer_name(name)
        issuer = normalize_issuer(params, stored.get(name))
        errors = [
            *self._check_private_ca(issuer, stored.get(name)),
            *self._check_fallbacks(name, issuer, planned_issuers),
        ]
        if (
            issuer.dns_challenge not in {"", AUTO, *self._config.dns_credentials}
            and issuer.dns_challenge not in planned_credentials
        ):
            message = f"'dns_challenge' must be '{AUTO}' or the name of DNS credentials: add the credentials first"
            errors.append(ValidationError("dns_challenge", message))
        raise_validation_errors(errors)
        return issuer

    def validate_dns_credentials(self, name: str, params: DnsCredentialsParams) -> DnsCredentialsParams:
        """Return the credentials as they would be stored."""
        stored = self._store.record.dns_credentials
        self._require_storable(name, stored, without_stored_entries(self._config).dns_credentials)
        if name not in stored and self._is_challenge_name(name):
            raise InvalidRequest(
                f"the name '{name}' already selects a DNS provider or a challenge: choose another name, such as the "
                "name of the zone",
                "name",
            )
        credentials = normalize_dns_credentials(params, stored.get(name))
        is_new = name not in stored or stored[name].provider != credentials.provider
        form = next((form for form in self.list_provider_forms() if form.name == credentials.provider), None)
        if form is None or (form.edit_only and is_new):
            raise InvalidRequest(
                f"the provider '{credentials.provider}' is not installed, or a plugin has its name. To install the "
                f"provider on each node: {format_install_command('lego')}",
                "provider",
            )
        if is_new:
            validate_new_credentials(credentials.provider, credentials.fields)
        try:
            self._deps.solvers.validate_provider(
                DnsProviderReference(("dns_credentials", name, "provider"), credentials.provider, credentials.fields)
            )
        except ConfigInvalid as error:
            raise_validation_errors(
                [ValidationError(f"fields.{detail.where}", str(detail)) for detail in error.validation_errors]
            )
        return credentials

    def is_issuer_in_file(self, name: str) -> bool:
        """Return True if `config.yml` defines an issuer with this name."""
        return name in without_stored_entries(self._config).issuers

    def require_default_issuer_support(self) -> None:
        """Check that this installation can store the choice of a default issuer."""
        if self._config.common.issuers_from_file_only:
            raise Conflict(
                "a default issuer can't be chosen while common.issuers_from_file_only is set: name the issuer in each "
                "request, and set acme_server.issuer for ACME clients"
            )

    def _is_challenge_name(self, name: str) -> bool:
        """Return True if credentials with this name would change the meaning of an existing `dns_challenge`."""
        _, provider_name = split_challenge_type_and_provider(name)
        providers = self._deps.solvers.list_providers()
        return name == AUTO or provider_name != name or any(provider.name == name for provider in providers)

    def _require_storable(self, name: str, stored_names: Collection[str], file_names: Collection[str]) -> None:
        if self._config.common.issuers_from_file_only:
            raise Conflict(
                "this installation takes issuers and DNS credentials only from config.yml: edit that file on every "
                "node, or remove common.issuers_from_file_only"
            )
        if name in file_names:
            raise build_read_only_error(name)
        if name in stored_names:
            return
        _check_name_syntax(name)
        for other_name in (*stored_names, *file_names):
            if other_name.lower() == name.lower():
                raise InvalidRequest(f"the name differs from '{other_name}' only in case: choose another name", "name")
        if len(stored_names) >= MAX_ENTRIES_PER_KIND:
            raise InvalidRequest(f"there are already {MAX_ENTRIES_PER_KIND} entries: delete an entry first", "name")

    def _check_private_ca(self, issuer: IssuerParams, current: IssuerParams | None) -> Iterator[ValidationError]:
        if issuer.type != VAULT_PKI:
            return
        if self._config.embedded is None:
            yield ValidationError(
                "type",
                "the built-in private CA requires embedded storage. To use a PKI engine in your Vault, add the issuer "
                "to config.yml",
            )
        if issuer.role not in ROLES:
            yield ValidationError("role", f"'role' must be one of {', '.join(ROLES)}")
        for field in ("default_days", "max_days"):
            days = getattr(issuer, field)
            if days > MAX_LEAF_DAYS and days != getattr(current, field, 0):  # earlier releases stored any value
                yield ValidationError(
                    field, f"'{field}' must not exceed the private CA's limit of {MAX_LEAF_DAYS} days"
                )

    def _check_fallbacks(
        self, name: str, issuer: IssuerParams, planned_issuers: Collection[str]
    ) -> Iterator[ValidationError]:
        """Check that all fallbacks exist, and that no fallback opens a restricted issuer to everyone."""
        issuers = self._config.issuers
        for fallback in issuer.fallback:
            if fallback == name:
                yield ValidationError("fallback", "an issuer can't be its own fallback: choose another issuer")
            elif fallback in planned_issuers:
                continue
            elif fallback not in issuers:
                yield ValidationError("fallback", f"the fallback '{fallback}' is not an issuer: add that issuer first")
            elif issuers[fallback].restricted and not issuer.restricted:
                yield ValidationError(
                    "fallback", f"the fallback '{fallback}' is restricted: remove it, or restrict '{name}' too"
                )
        for other in issuers.values():
            if issuer.restricted and name in other.fallback and not other.restricted:
                yield ValidationError(
                    "restricted",
                    f"'{name}' is a fallback of the unrestricted issuer '{other.name}': change that issuer first",
                )


def can_run_form(provider: DnsProviderInfo, form: DnsProviderForm) -> bool:
    """Return True if a provider is installed, is not a user's plugin, and knows all fields of a form."""
    if provider.extra or provider.tier is ProviderSupportTier.OWN:
        return False
    return {field.name for field in form.fields} <= set(provider.variables)


def check_new_issuer_name(name: str) -> None:
    """Raise InvalidRequest if no stored issuer can have this name."""
    _check_name_syntax(name)
    _reject_reserved_issuer_name(name)


def _check_name_syntax(name: str) -> None:
    if not _NAME_PATTERN.fullmatch(name):
        raise InvalidRequest(
            "the name must have 1 to 63 letters, digits, '.', '_' and '-', and begin with a letter or digit", "name"
        )


def _reject_reserved_issuer_name(name: str) -> None:
    if name.lower() == IMPORTED_ISSUER:
        raise InvalidRequest(f"the name '{name}' is reserved for imported certificates: choose another", "name")


def build_read_only_error(name: str) -> Conflict:
    """Return the error for a change of an entry in `config.yml`."""
    return Conflict(f"'{name}' is defined in config.yml, so it can't be changed here: edit that file on every node")
