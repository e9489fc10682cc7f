"""Chooses the configuration entry for the certificate of an install command, by the agent's own matching rules."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cache
from pathlib import Path

import attrs
import trio

from acme_manager.agent.config.model import AgentConfig, CommonSection
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.agent_service import read_agent_flags
from acme_manager.agent.state.matching import match_server_certificates
from acme_manager.agent.state.model import EntriesByIdentity
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.common.errors import Conflict
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.service_snippets import get_entry_file_stem


@attrs.frozen(kw_only=True)
class EnrolledEntry:
    """The entry that installs an enrolled certificate, and the certificate that each entry of the agent installs."""

    identity: str
    certificate_key: str
    certificate_keys_by_identity: Mapping[str, str] = attrs.field(factory=dict)
    common: CommonSection = attrs.field(factory=CommonSection)
    hook: str = ""  # of the existing entry

    @property
    def files(self) -> Collection[Path]:
        """The files of the enrolled certificate, in all formats and from all entries."""
        identities = (name for name, key in self.certificate_keys_by_identity.items() if key == self.certificate_key)
        return {file for identity in identities for file in self._list_files(identity)}

    def list_displaced_files(self, previous: Collection[Path], served: Iterable[Path]) -> list[Path]:
        """Return the previous files whose certificates are in none of the served files."""
        if not previous:
            return []
        keys = {
            file: key
            for identity, key in self.certificate_keys_by_identity.items()
            for file in self._list_files(identity)
        }
        served_certificates = {keys.get(file, file) for file in served}
        return sorted({file for file in previous if keys.get(file, file) not in served_certificates})

    def accept_server_key(self) -> None:
        """Let the agent install a key from the server, even if this entry has had a host key. Raises OSError."""
        from acme_manager.agent.files.host_keys import forget_host_key  # noqa: PLC0415 `sync` doesn't need it

        if self.common.certificate_dir:
            forget_host_key(get_certificate_paths(self.common, self.identity))

    def _list_files(self, identity: str) -> Iterable[Path]:
        return get_certificate_paths(self.common, identity).list_public_paths() if self.common.certificate_dir else ()


@attrs.frozen(kw_only=True)
class _Matches:
    """The keys of the server's certificates, and the certificate that each of the host's entries installs."""

    listed_keys: Collection[str]
    keys_by_identity: Mapping[str, str]


class EntryChooser:
    """Chooses the entries for any number of certificates from one reading of the agent's files."""

    def __init__(self, places: AgentInstallation) -> None:
        self._places = places
        self._read_files = cache(self._load_files)
        self._listed: Sequence[Certificate] | None = None
        self._matches: _Matches | None = None  # for `_listed`, which the certificates of one request share

    def choose(self, enrollment: HostEnrollment) -> EnrolledEntry:
        """Return the existing or new entry for the enrolled certificate. Raises Conflict and ConfigInvalid."""
        config, record = self._read_files(gets_new_token=enrollment.readable_certificates is None)
        enrolled = Certificate(
            owner=enrollment.owner,
            uid=enrollment.uid,
            issuer=enrollment.entry["issuer"],
            domain=enrollment.entry["domain"],
            name=enrollment.entry.get("name", ""),
        )
        listed = enrollment.readable_certificates or ()
        if listed is not self._listed:
            self._listed = listed
            self._matches = _match_entries(config, record, listed) if listed else None
        matches = self._matches
        if matches is None or enrolled.key not in matches.listed_keys:
            matches = _match_entries(config, record, (enrolled, *listed))
        return _choose_entry(config, dict(matches.keys_by_identity), enrollment, enrolled)

    def _load_files(self, *, gets_new_token: bool) -> tuple[AgentConfig, EntriesByIdentity]:
        places = self._places
        if gets_new_token:
            pull_only = places.has_pull_only_flag() or places.has_request_entries()
        else:
            pull_only = read_agent_flags(places, dict(os.environ)).pull_only
        config = places.load_config(pull_only=pull_only)
        return config, trio.run(lambda: open_state_file(config.common, read_only=True)).entries


def _match_entries(config: AgentConfig, record: EntriesByIdentity, certificates: Iterable[Certificate]) -> _Matches:
    listed = {certificate.key: certificate for certificate in certificates}
    matched = match_server_certificates(config, record, listed.values())
    local_identities = [*config.certificates_by_identity, *record]
    keys = {identity: matched[identity].key for identity in local_identities if identity in matched}
    return _Matches(listed_keys=listed.keys(), keys_by_identity=keys)


def _choose_entry(
    config: AgentConfig, keys: dict[str, str], enrollment: HostEnrollment, enrolled: Certificate
) -> EnrolledEntry:
    """Return the entry under which the host already has the certificate, or else a new entry, and add it to `keys`.

    If a renamed certificate keeps the files of that name, the new entry has the ID with the owner. Raises Conflict if
    those files are taken too.
    """
    name = get_entry_file_stem(enrollment.entry)
    full_id = f"{enrollment.owner}/{name}"
    candidates = [identity for identity, key in keys.items() if key == enrolled.key]
    candidates += [identity for identity in (name, full_id) if identity not in keys]
    if not candidates:
        raise Conflict(
            f"on this host, the files named '{name}' and '{full_id}' belong to the renamed certificates {keys[name]} "
            f"and {keys[full_id]}: give {full_id} another name, and run a new install command"
        )
    keys[candidates[0]] = enrolled.key
    existing = config.certificates_by_identity.get(candidates[0])
    return EnrolledEntry(
        identity=candidates[0],
        certificate_key=enrolled.key,
        certificate_keys_by_identity=keys,
        common=config.common,
        hook=existing.post_cmd_run if existing else "",
    )
