"""Combines the issuers and DNS credentials in storage with the configuration from `config.yml`."""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from acme_manager.common.config.model import Config, DnsCredentials, IssuerConfig


@attrs.frozen(kw_only=True)
class StoredEntries:
    """The stored issuers and DNS credentials by name, in the order of their creation."""

    issuers: Mapping[str, IssuerConfig] = attrs.field(factory=dict)
    dns_credentials: Mapping[str, DnsCredentials] = attrs.field(factory=dict)
    default_issuer: str = ""  # may be an issuer in the file


def without_stored_entries(config: Config) -> Config:
    """Return the part of a configuration that comes from files."""
    return attrs.evolve(
        config,
        issuers={name: issuer for name, issuer in config.issuers.items() if not issuer.is_stored},
        dns_credentials={name: entry for name, entry in config.dns_credentials.items() if not entry.is_stored},
    )


def with_stored_entries(config: Config, stored: StoredEntries) -> Config:
    """Return a configuration with exactly these stored entries. Of two entries with one name, the file's entry wins.

    The file's issuers come first, so that a stored issuer becomes the default only if it is chosen.
    """
    config = without_stored_entries(config)
    if config.common.issuers_from_file_only:
        return config
    all_issuers = {**stored.issuers, **config.issuers}
    issuers = dict(config.issuers)
    for name, issuer in stored.issuers.items():
        issuers.setdefault(name, issuer.with_usable_fallbacks(all_issuers))
    return attrs.evolve(config, issuers=issuers, dns_credentials={**stored.dns_credentials, **config.dns_credentials})
