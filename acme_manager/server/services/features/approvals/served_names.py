"""An index of the names that the hosts of each owner serve, which a team can't get without that owner's approval."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from collections.abc import Set as AbstractSet
from contextlib import contextmanager

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.certificates.wildcards import get_covering_wildcard
from acme_manager.domain.hosts.sites import SiteStatus
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.state.tables import ObservableTable


class _ValueIndex:
    """Finds the records that have a value. Records have keys of the form `<owner>/...`."""

    def __init__(self) -> None:
        self._values_by_key: dict[str, frozenset[str]] = {}
        self._keys_by_value: dict[str, dict[str, set[str]]] = {}  # then by owner

    def set_values(self, key: str, values: frozenset[str]) -> AbstractSet[str]:
        """Replace the values of a record, and return the values that the record has gained or lost."""
        owner = key.partition("/")[0]
        old_values = self._values_by_key.pop(key, frozenset())
        if values:
            self._values_by_key[key] = values
        for value in values - old_values:
            self._keys_by_value.setdefault(value, {}).setdefault(owner, set()).add(key)
        for value in old_values - values:
            keys_by_owner = self._keys_by_value[value]
            keys_by_owner[owner].remove(key)
            if not keys_by_owner[owner]:
                del keys_by_owner[owner]
            if not keys_by_owner:
                del self._keys_by_value[value]
        return values ^ old_values

    def get_owners(self, value: str) -> AbstractSet[str]:
        """Return the owners of the records with a value."""
        return self._keys_by_value.get(value, {}).keys()


class ServedNameIndex:
    """Follows the reported sites, with or without HTTPS, and the names of the certificates that hosts have installed.

    A host counts until it is removed, also while it is offline. Reports are not verified, which is safe here: a false
    report only causes an approval request, which an administrator can decide.
    """

    def __init__(
        self,
        reports: ObservableTable[HostReport],
        certificates: ObservableTable[Certificate],
        on_change: Callable[[], None],
    ) -> None:
        self._reports = reports
        self._certificates = certificates
        self._on_change = on_change
        self._hosts_by_certificate = _ValueIndex()
        self._hosts_by_name = _ValueIndex()
        self._certificates_by_name = _ValueIndex()

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Keep the index up to date while the block runs."""
        with (
            self._certificates.watch_changes(self._index_certificate),
            self._reports.replay_and_watch_changes(self._index_host),
        ):
            yield

    def find_serving_owners(self, name: str) -> set[str]:
        """Return the owners whose hosts serve a name, a wildcard that covers it, or a name that it covers."""
        terms = {name, _mark_as_covered(name) if name.startswith("*.") else get_covering_wildcard(name)}
        indexes = (self._hosts_by_name, self._certificates_by_name)
        return {owner for index in indexes for term in terms for owner in index.get_owners(term)}

    def _index_host(self, key: str) -> None:
        host = self._reports.get(key)
        names = set[str]()
        certificate_keys = frozenset[str]()
        if host is not None:
            sites = (site for site in host.report.sites or () if site.status != SiteStatus.REMOVED)
            names = {name.lower() for site in sites for name in site.names}
            certificate_keys = frozenset(
                installed.build_certificate_key(host.owner) for installed in host.report.certificates
            )
        self._set_names(self._hosts_by_name, key, names)
        for certificate_key in self._hosts_by_certificate.set_values(key, certificate_keys):
            self._index_certificate(certificate_key)

    def _index_certificate(self, key: str) -> None:
        certificate = self._certificates.get(key) if self._hosts_by_certificate.get_owners(key) else None
        names = collect_certificate_names(certificate.domain, certificate.san) if certificate else set()
        self._set_names(self._certificates_by_name, key, names)

    def _set_names(self, index: _ValueIndex, key: str, names: AbstractSet[str]) -> None:
        covering_wildcards = (_mark_as_covered(get_covering_wildcard(name)) for name in names)
        if index.set_values(key, frozenset((*names, *covering_wildcards))):
            self._on_change()


def _mark_as_covered(wildcard: str) -> str:
    """Return the index term for "a name that this wildcard covers", which differs from the wildcard itself."""
    return f"below {wildcard}"
