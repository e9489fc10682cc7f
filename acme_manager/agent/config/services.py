"""The services on this host, which are the unit of deployment: a certificate's entry, and each of its exports."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence

import attrs

from acme_manager.agent.config.model import AgentConfig, CertificateExport, ConfiguredCertificate

_HOOK_WITH_SERVICE_NAME = re.compile(r"(?:.+ setup --?reload=|systemctl [a-z-]*(?:reload|restart) )([\w.@-]+)")
_GENERIC_FOLDER_NAMES = frozenset({"cert", "certificates", "certs", "conf", "config", "pki", "private", "ssl", "tls"})
ServiceSettings = CertificateExport | ConfiguredCertificate


@attrs.frozen(kw_only=True)
class LocalService:
    """A service on this host that uses one certificate, with its files, its hook and its checks."""

    name: str  # for people and commands; unique on this host
    certificate: ConfiguredCertificate
    export: CertificateExport | None = None  # None: the service reads the files in `certificate_dir`

    @property
    def identity(self) -> str:
        """The identity of the service's certificate."""
        return self.certificate.identity

    @property
    def key(self) -> str:
        """The key of the service's state, which a new name does not change: an export's folder, or the identity."""
        return str(self.export.folder) if self.export else self.identity

    @property
    def settings(self) -> ServiceSettings:
        """The section of the configuration that describes the service."""
        return self.export or self.certificate

    @property
    def hook(self) -> str:
        """The service's own `post_cmd_run`; empty if there is none."""
        return self.settings.post_cmd_run

    @property
    def checks(self) -> Sequence[str]:
        """The addresses in the service's `check`."""
        return self.settings.check.split()

    @property
    def is_source_only(self) -> bool:
        """Whether this is an entry that only supplies its exports and destinations, which lists leave out."""
        has_consumers = bool(self.certificate.exports or self.certificate.destinations)
        return has_consumers and not (self.export or self.hook or self.checks or self.settings.service)


class ServiceChangeTracker:
    """Remembers the services' settings from one run to the next."""

    def __init__(self) -> None:
        self._settings: dict[str, object] = {}

    def find_unchanged_services(self, config: AgentConfig) -> frozenset[str]:
        """Return the keys of the services whose own and common settings are the same as at the last call."""
        previous = self._settings
        self._settings = {}
        for service in list_local_services(config):
            own_settings = service.export or attrs.evolve(service.certificate, exports=(), destinations=())
            self._settings[service.key] = own_settings, config.common
        return frozenset(key for key, settings in self._settings.items() if previous.get(key) == settings)


def list_local_services(config: AgentConfig) -> Sequence[LocalService]:
    """Return all services in the order of the configuration, each entry before its exports.

    Services that would share a name are called `NAME@CERTIFICATE`, or by their keys if that is ambiguous too.
    """
    services = [service for certificate in config.certificates for service in _list_certificate_services(certificate)]
    for index in _find_ambiguous_names(services):
        services[index] = attrs.evolve(services[index], name=f"{services[index].name}@{services[index].identity}")
    for index in _find_ambiguous_names(services):
        services[index] = attrs.evolve(services[index], name=services[index].key)
    return services


def derive_service_name(settings: ServiceSettings) -> str:
    """Return the name of a service without `service`.

    An export is `wiki` for both /etc/ssl/wiki and /srv/wiki/tls. An entry is named after the unit in its hook.
    """
    if isinstance(settings, CertificateExport):
        return next(part for part in reversed(settings.folder.parts) if part not in _GENERIC_FOLDER_NAMES)
    match = _HOOK_WITH_SERVICE_NAME.fullmatch(settings.post_cmd_run)
    return match[1].removesuffix(".service") if match else settings.identity


def _list_certificate_services(certificate: ConfiguredCertificate) -> Iterator[LocalService]:
    yield LocalService(name=certificate.service or derive_service_name(certificate), certificate=certificate)
    for export in certificate.exports:
        yield LocalService(name=export.service or derive_service_name(export), certificate=certificate, export=export)


def _find_ambiguous_names(services: Sequence[LocalService]) -> Sequence[int]:
    """Return the indexes of the services that share a name."""
    counts = Counter(service.name for service in services if not service.is_source_only)
    return [index for index, service in enumerate(services) if counts[service.name] > 1]
