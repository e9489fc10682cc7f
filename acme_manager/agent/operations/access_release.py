"""Ends this host's access to the certificates that it no longer installs, and says what became of that access."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from http import HTTPStatus
from typing import TYPE_CHECKING

import attrs
import trio

from acme_manager.agent.config.model import AgentConfig, CommonSection, InstallEntry
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.server.client import open_server_client
from acme_manager.agent.server.connection import ServerConnectionSettings
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.state.matching import match_server_certificates
from acme_manager.agent.state.model import EntriesByIdentity
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.text.name_lists import format_truncated_name_list

if TYPE_CHECKING:
    from acme_manager.agent.run.runner import AgentRunner

_TIMEOUT_SECONDS = 30.0
_TRANSIENT_STATUSES = frozenset({HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS})
_FEW_RETRIES = CommonSection(http_client_retry_max=1)  # an undo must not wait long for a server that is gone


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HostAccess:
    """The host's credentials and installed certificates, read before a command deletes or forgets them."""

    credentials: ServerConnectionSettings
    entries: EntriesByIdentity

    @classmethod
    async def load(cls, runner: AgentRunner, common: CommonSection) -> HostAccess:
        """Read the token and the state file. Raises AcmeManagerError."""
        credentials = await trio.to_thread.run_sync(runner.load_server_credentials, common)
        return cls(credentials=credentials, entries=dict((await open_state_file(common, read_only=True)).entries))

    @property
    def token_id(self) -> str:
        """The ID of the host's token; a placeholder if the token is malformed."""
        from acme_manager.domain.access.token import decode_bearer_token  # noqa: PLC0415 imports the server's models

        try:
            return decode_bearer_token(self.credentials.token)[0]
        except AcmeManagerError:
            return "TOKEN"

    async def can_read(self, identity: str) -> bool:
        """Return True if the server gives this host a certificate for an `install` entry. Raises AcmeManagerError."""
        async with open_server_client(self.credentials, _FEW_RETRIES) as server_client:
            return identity in self._match([identity], await server_client.list_certificates())

    async def release(self, removed: Mapping[str, str], remaining: Collection[str]) -> str:
        """Give up the certificates of removed entries, and return the server's decision, which may be a refusal.

        `removed` has the UID that each identity has had, or an empty string. Raises AcmeManagerError if the server has
        not decided.
        """
        try:
            with trio.fail_after(_TIMEOUT_SECONDS):
                released = await self._send_release(removed, remaining)
        except trio.TooSlowError:
            raise ServerUnavailable(f"the server has not answered within {_TIMEOUT_SECONDS:g} s") from None
        except ServerRejectedRequest as error:
            if error.status == HTTPStatus.UNAUTHORIZED:  # the undo of a migration revokes a token without certificates
                return "The server no longer accepts this host's token, so the host can download no certificate."
            if error.status in _TRANSIENT_STATUSES:
                raise
            return describe_remaining_access(self.token_id, removed, str(error))
        return _describe_release(removed, released)

    async def _send_release(self, removed: Mapping[str, str], remaining: Collection[str]) -> Collection[str]:
        """Return the identities whose certificates no remaining entry installs under another name."""
        async with open_server_client(self.credentials, _FEW_RETRIES) as server_client:
            readable = await server_client.list_certificates()
            readable_uids = {certificate.ref.uid for certificate in readable}
            matched = self._match([*removed, *remaining], readable)
            # The grant of a deleted certificate would pass to its replacement.
            uids = {identity: entry.uid for identity, entry in self.entries.items()} | dict(removed)
            for identity, certificate in matched.items():
                if removed.get(identity) not in readable_uids:
                    uids[identity] = certificate.ref.uid
            needed = {uids[identity] for identity in remaining if uids.get(identity)}
            released = [identity for identity in removed if uids.get(identity) not in needed]
            released_uids = {uids[identity] for identity in released if uids.get(identity)}
            try:
                if released_uids:
                    await server_client.release_certificates(released_uids, get_reported_host_name())
            except ServerRejectedRequest:
                if released_uids & readable_uids:  # otherwise, a deletion or a migration's undo has ended the access
                    raise
        return released

    def _match(self, identities: Iterable[str], readable: Iterable[Certificate]) -> Mapping[str, Certificate]:
        config = AgentConfig(certificates=tuple(InstallEntry(install=identity) for identity in identities))
        return match_server_certificates(config, self.entries, readable)


def describe_remaining_access(token_id: str, identities: Collection[str], reason: object) -> str:
    """Return the notice for certificates that the host's token may still download."""
    return (
        f"Warning: this host may still download {format_truncated_name_list(sorted(identities))}, also with future "
        f"keys: {str(reason).rstrip('.')}.\nTo end that access, run `acme-manager token update {token_id}` with one "
        "`--install ID` for each certificate that the token's hosts still need, or with `--clear installs` if they "
        "need none."
    )


def _describe_release(removed: Collection[str], released: Collection[str]) -> str:
    lines = [
        f"This host keeps its access to {identity}, because another entry installs the same certificate."
        for identity in sorted(set(removed) - set(released))
    ]
    if released:
        lines.append(
            f"This host can no longer download {format_truncated_name_list(sorted(released))}. If the host must not "
            "know the current private key, run `acme-manager certificate replace-key CERTIFICATE`."
        )
    return "\n".join(lines)
