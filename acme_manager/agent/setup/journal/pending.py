"""The journal's records of the removals and undos that the server has not confirmed."""

from __future__ import annotations

import msgspec

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.server.connection import ServerConnectionSettings
from acme_manager.agent.server.credentials import build_enrollment_connection_settings
from acme_manager.domain.text.name_lists import format_truncated_name_list


class SavedConnection(msgspec.Struct, frozen=True, kw_only=True):
    """How the agent has reached the server before an undo deleted its token and settings."""

    urls: tuple[str, ...]
    tokens: tuple[str, ...]
    proxy_variables: dict[str, str]
    pinned_key: str
    ca_file: str
    skips_verification: bool
    client_cert_file: str
    client_key_file: str

    def __repr__(self) -> str:
        return f"SavedConnection({self.urls})"  # without the tokens

    @classmethod
    def from_settings(cls, settings: ServerConnectionSettings, flags: AgentFlags) -> SavedConnection:
        """Return the stored form of the connection that an agent with these flags has."""
        return cls(
            urls=settings.urls,
            tokens=(settings.token, *settings.fallback_tokens),
            proxy_variables={
                name: value for name, value in settings.environ.items() if name.lower().endswith("_proxy")
            },
            pinned_key=flags.tls_pinned_key,
            ca_file=flags.tls_ca_file,
            skips_verification=flags.tls_skip_verify,
            client_cert_file=flags.client_cert_file,
            client_key_file=flags.client_key_file,
        )

    @property
    def tls(self) -> AgentFlags:
        """The agent's TLS flags."""
        return AgentFlags(
            tls_pinned_key=self.pinned_key,
            tls_ca_file=self.ca_file,
            tls_skip_verify=self.skips_verification,
            client_cert_file=self.client_cert_file,
            client_key_file=self.client_key_file,
        )

    def build_settings(self) -> ServerConnectionSettings:
        """Return the settings for a client. Raises ConfigInvalid."""
        return build_enrollment_connection_settings(self.urls, self.tls, self.tokens, self.proxy_variables)


class UndoneRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A migration or sync whose changes on the host are undone."""

    id: str
    identities: dict[str, str]  # of the entries, by the key of their certificate in the proposal
    is_complete: bool  # False: an earlier run of the request stays in place


class PendingChange(msgspec.Struct, kw_only=True):
    """What the server has yet to confirm about one command. Each confirmed part is removed from the record."""

    id: str
    description: str = ""  # of the command; empty until the command has made its changes on the host
    holds_back_undo: bool = False  # repeating that undo only finishes the pending changes
    removal_id: str = ""  # of the request with which `sync` removes certificates
    undone_requests: list[UndoneRequest] = msgspec.field(default_factory=list, name="undone_migrations")
    released_uids: dict[str, str] = {}  # by the identity of a removed entry; an unknown UID is empty
    connection: SavedConnection | None = None  # None: the agent still has its token and settings

    @property
    def is_empty(self) -> bool:
        """Whether nothing is left to confirm."""
        return not (self.removal_id or self.undone_requests or self.released_uids)

    @property
    def title(self) -> str:
        """A phrase for the change."""
        return self.description or f"the removal of {format_truncated_name_list(sorted(self.released_uids))}"
