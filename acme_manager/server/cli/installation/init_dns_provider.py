"""The DNS provider that the user selects in `init`, and the variables that configure the provider."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import attrs

from acme_manager.common.config.dns_provider_forms import DNS_PROVIDER_FORMS, DnsProviderForm
from acme_manager.common.config.model import DnsConfig
from acme_manager.common.errors import ConfigInvalid
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.providers import DnsProviderInfo
from acme_manager.server.dns.registry import DnsProviderRegistry
from acme_manager.server.services.issuer_settings.validation import can_run_form

DNS_VARIABLE_PREFIX = "ACME_MANAGER_DNS_"


@attrs.frozen
class SelectedDnsProvider:
    """A DNS provider, selected by its `dns_challenge` name. Raises InvalidRequest if the name is unknown."""

    name: str
    registry: DnsProviderRegistry
    _lookup: DnsLookup = attrs.field(factory=lambda: DnsLookup(DnsConfig()))

    def __attrs_post_init__(self) -> None:
        with suppress(ConfigInvalid):  # the provider exists; only its variables are missing
            self.validate_variables({})

    def validate_variables(self, environ: Mapping[str, str]) -> None:
        """Raise ConfigInvalid if variables are missing or wrong."""
        self.registry.validate_provider(self.name, environ, self._lookup)

    def filter_relevant_variables(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Return the variables in `environ` that configure the provider or ACME Manager's own DNS lookups."""
        provider_variables = [
            variable for info in self._get_provider_info_by_source().values() for variable in info.specific_variables
        ]
        names = {*provider_variables, *(f"{variable}_FILE" for variable in provider_variables)}
        return {
            name: value
            for name, value in environ.items()
            if value and (name in names or name.startswith(DNS_VARIABLE_PREFIX))
        }

    def find_form(self, env_file: Mapping[str, str], environ: Mapping[str, str]) -> DnsProviderForm | None:
        """Return the form for new stored credentials, unless variables configure the provider in another way."""
        form = DNS_PROVIDER_FORMS.get(self.name)
        provider = next((info for info in self.registry.list_providers() if info.name == self.name), None)
        if form is None or provider is None or provider.source == "lexicon" or not can_run_form(provider, form):
            return None
        other_names = self.filter_relevant_variables(environ).keys() - {field.name for field in form.fields}
        other_names |= self.filter_relevant_variables(env_file).keys()
        return form if all(name.startswith(DNS_VARIABLE_PREFIX) for name in other_names) else None

    def list_optional_variables(self) -> list[str]:
        """Return the variables that may be needed although the provider doesn't require them, except timing settings.

        Shipped providers declare all that they need. For other providers, the needed variables differ between users.
        """
        for source, info in self._get_provider_info_by_source().items():
            variables = [
                variable
                for variable in info.specific_variables
                if variable not in info.timing_variables and not variable.endswith("_DNS_TIMEOUT")
            ]
            if variables:
                return [] if source == "shipped" else variables
        return []

    def _get_provider_info_by_source(self) -> dict[str, DnsProviderInfo]:
        infos = [(source.name, info) for source in self.registry.sources for info in source.list_providers()]
        return {source: info for source, info in infos if info.name == self.name}
