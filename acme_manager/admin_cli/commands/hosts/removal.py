"""Says what `host remove` and `host prune` do to the hosts' tokens and certificates."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.local_io.output import print_note
from acme_manager.admin_cli.messages.text import format_command


class RemovalOutcome(NamedTuple):
    """The field `removal` of the server's responses."""

    revoked_token_ids: list[str]
    kept_token_ids: list[str]
    unused_certificates: list[str]

    @classmethod
    def from_response(cls, response: JsonObject, hosts: Iterable[JsonObject]) -> RemovalOutcome:
        """Return the outcome in a response. A server that sends no outcome keeps the tokens of the hosts."""
        if "removal" in response:
            return cls(*(response["removal"][field] for field in cls._fields))
        return cls([], [token_id for host in hosts for token_id in host["token_ids"]], [])

    @classmethod
    def predict(cls, host: JsonObject, *, revoke_tokens: bool | None) -> RemovalOutcome:
        """Return the outcome of removing a host. `revoke_tokens` is the user's explicit choice, if any."""
        default = cls.from_response(host, [host])
        if revoke_tokens is None:
            return default
        if not revoke_tokens:
            return default._replace(
                revoked_token_ids=[], kept_token_ids=[*default.revoked_token_ids, *default.kept_token_ids]
            )
        kept_ids = default.kept_token_ids if "removal" in host else []
        revoked_ids = [token_id for token_id in host["token_ids"] if token_id not in kept_ids]
        return default._replace(revoked_token_ids=revoked_ids, kept_token_ids=kept_ids)

    def describe(self) -> list[str]:
        """Return the lines for a confirmation."""
        return [
            *(f"The token {token_id} will be revoked" for token_id in self.revoked_token_ids),
            *(f"The token {token_id} will not be revoked" for token_id in self.kept_token_ids),
            *(f"The certificate {key} stays, although no other host has it" for key in self.unused_certificates),
        ]

    def print_next_steps(self) -> None:
        """Print the commands for the tokens and certificates that the removal has left behind."""
        for token_id in self.kept_token_ids:
            print_note(
                "A removed host's token keeps its access to certificates and private keys. If nothing else uses the "
                f"token, run as an administrator: {format_command('token', 'revoke', token_id)}",
                "yellow",
            )
        for key in self.unused_certificates:
            print_note(
                f"No host has the certificate {key}. It stays valid, and raises an alert if it can't be renewed. If "
                f"nothing needs the certificate, run: {format_command('certificate', 'delete', key)}"
            )
