"""Finds the files that define issuers and DNS credentials, so that advice names the one place to change them."""

from __future__ import annotations

from collections.abc import Iterable

from acme_manager.common.config.model import AUTO, Config
from acme_manager.domain.alerts.runbook import DefiningFiles
from acme_manager.server.dns.credentials import get_environment_provider_name
from acme_manager.server.services.issuers.renewability import RenewalOutlook


def find_issuer_files(config: Config, name: str) -> DefiningFiles:
    """Return the file that defines an issuer, if any."""
    issuer = config.issuers.get(name)
    is_in_file = config.common.issuers_from_file_only if issuer is None else not issuer.is_stored
    return DefiningFiles(issuer=config.config_file if is_in_file else "")


def find_credentials_files(config: Config, names: Iterable[str]) -> DefiningFiles:
    """Return the files that define DNS credentials, or the variables of providers; none if any entry is stored."""
    files = set()
    for name in names:
        credentials = config.dns_credentials.get(name)
        if credentials is not None and credentials.is_stored:
            return DefiningFiles()
        files.add(config.env_file if credentials is None else config.config_file)
    if not files and config.common.issuers_from_file_only:
        files.add(config.config_file)
    return DefiningFiles(dns_credentials=" or ".join(sorted(files)))


def find_order_files(config: Config, issuer_name: str, outlook: RenewalOutlook) -> DefiningFiles:
    """Return the files that define the issuer and the DNS credentials of an order."""
    provider = outlook.dns_provider
    names = {name for writers in outlook.writers.values() for name in writers}
    # With a blocker, an unknown name may be that of deleted credentials.
    uses_environment = provider not in {"", AUTO} and not names and outlook.blocker is None
    if uses_environment or provider in config.dns_credentials:
        names.add(provider)
    return DefiningFiles(
        issuer=find_issuer_files(config, issuer_name).issuer,
        dns_credentials=find_credentials_files(config, names).dns_credentials,
    )


def find_installation_files(config: Config) -> DefiningFiles | None:
    """Return the files for an error that names no object, or None if both files and storage have entries."""
    sources = {issuer.is_stored for issuer in config.issuers.values()}
    sources |= {credentials.is_stored for credentials in config.dns_credentials.values()}
    if len(sources) > 1:
        return None
    providers = (
        get_environment_provider_name(issuer.dns_challenge, config.dns_credentials)
        for issuer in config.issuers.values()
    )
    credentials = find_credentials_files(config, [*config.dns_credentials, *filter(None, providers)])
    return DefiningFiles(
        issuer=find_issuer_files(config, next(iter(config.issuers), "")).issuer,
        dns_credentials=credentials.dns_credentials,
    )
