"""`acme-manager host remove` and `host prune`, and what they do to the hosts' tokens and certificates."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import click

from acme_manager.admin_cli.api.client import ApiClient, JsonObject, build_path, encode_choice
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.hosts.lookup import find_host, host_argument
from acme_manager.admin_cli.local_io.output import (
    print_note,
)
from acme_manager.admin_cli.messages.errors import ApiError, InvalidInput
from acme_manager.admin_cli.messages.text import (
    escape_control_characters,
    format_command,
    format_count,
)
from acme_manager.admin_cli.parsing.command import Command
from acme_manager.admin_cli.parsing.object_names import format_with_owner
from acme_manager.admin_cli.prompts.confirmation import (
    confirm_action,
    confirmation_options,
    request_impacts,
)


class RemovalOutcome(NamedTuple):
    """The field `removal` of the server's responses."""

    revoked_token_ids: list[str]
    kept_token_ids: list[str]
    unused_certificates: list[str]
    keep_reasons: dict[str, str]
    host_key_certificates: list[str]

    @classmethod
    def from_response(cls, response: JsonObject, hosts: Iterable[JsonObject]) -> RemovalOutcome:
        """Return the outcome in a response. A server that sends no outcome keeps the tokens of the hosts."""
        if "removal" in response:
            removal: JsonObject = {"keep_reasons": {}, "host_key_certificates": []}  # 0.7.0 sends neither field
            removal.update(response["removal"])
            return cls(*(removal[field] for field in cls._fields))
        return cls([], [token_id for host in hosts for token_id in host["token_ids"]], [], {}, [])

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
        unaffected_ids = kept_ids if host.get("shares_token_with") else [*kept_ids, *default.keep_reasons]
        enrolled_ids = [token_id for token_id in host["token_ids"] if token_id not in unaffected_ids]
        revoked_ids = list(dict.fromkeys([*default.revoked_token_ids, *enrolled_ids]))
        reasons = {token_id: reason for token_id, reason in default.keep_reasons.items() if token_id not in revoked_ids}
        return default._replace(revoked_token_ids=revoked_ids, kept_token_ids=kept_ids, keep_reasons=reasons)

    def _describe_kept_tokens(self, outcome: str) -> dict[str, str]:
        """Return a sentence for each token that stays valid, by ID."""
        sentences = {token_id: f"The token {token_id} {outcome}" for token_id in self.kept_token_ids}
        for token_id, reason in self.keep_reasons.items():
            sentences[token_id] = f"The token {token_id} {outcome}, because {reason}"
        return sentences

    def describe(self) -> list[str]:
        """Return the lines for a confirmation."""
        return [
            *(f"The token {token_id} will be revoked" for token_id in self.revoked_token_ids),
            *self._describe_kept_tokens("will not be revoked").values(),
            *(f"The certificate {key} stays, although no other host has it" for key in self.unused_certificates),
        ]

    def print_next_steps(self) -> None:
        """Print the commands for the tokens and certificates that the removal has left behind."""
        for token_id, sentence in self._describe_kept_tokens("stays valid").items():
            note = f"{escape_control_characters(sentence)}."
            if token_id in self.kept_token_ids:
                command = format_command("token", "revoke", token_id)
                note += f" If nothing needs the token, run as an administrator: {command}"
            print_note(note, "yellow")
        for key in self.unused_certificates:
            outlook = "It stays valid, and the removal does not stop its renewals"
            if key in self.host_key_certificates:
                outlook = "It stays valid, but is no longer renewed, because it has a host key"
            print_note(
                f"No host has the certificate {key}. {outlook}. If nothing needs the certificate, run: "
                f"{format_command('certificate', 'delete', key)}"
            )


def _describe_checked_endpoints(client: ApiClient, hosts: Iterable[JsonObject]) -> list[str]:
    """Return a line for each monitored endpoint that the agent on one of the hosts checks."""
    agents = {(host["owner"], host["name"]) for host in hosts}
    endpoints = client.get_all("/endpoints")
    return [
        f"The endpoint {endpoint['title']} will not be checked: assign another agent, or remove the endpoint"
        for endpoint in endpoints
        if (endpoint["owner"], endpoint["agent"]) in agents
    ]


@click.command("remove", cls=Command, examples="acme-manager host remove web-3")
@host_argument
@click.option(
    "--revoke-tokens/--keep-tokens",
    default=None,
    help="Fail unless the host's agent token can be revoked, or keep that token.",
)
@click.option(
    "--revoke-shared-tokens", is_flag=True, help="Revoke that token even if other hosts still report with it."
)
@confirmation_options
@click.pass_obj
def remove_host(
    session: Session, name: str, owner: str | None, *, revoke_tokens: bool | None, revoke_shared_tokens: bool, yes: bool
) -> None:
    """Remove a host, and revoke its agent token. Its certificates stay, but those with a host key are not renewed.

    A token with which another host still reports, as after renaming or cloning a machine, stays valid unless you add
    --revoke-shared-tokens. A token from 'token create --agent' stays valid if another host or an API client has used
    it in the last 32 days, or if its usage is unknown. Any other kind of token stays valid too.

    An administrator can remove a host at any time. With --keep-tokens, a host whose agent still runs reappears within
    an hour. Without an admin API key, you can only remove a host that no longer reports, and its token stays valid.
    """
    if revoke_shared_tokens:
        if revoke_tokens is False:
            raise InvalidInput("--revoke-shared-tokens contradicts --keep-tokens", "Omit one of them.")
        revoke_tokens = True
    client = session.admin_client if revoke_tokens else session.client
    listed_host = find_host(client, name, owner)
    path = build_path("hosts", listed_host["owner"], listed_host["name"])
    host = client.get(path)
    other_hosts = ", ".join(host.get("shares_token_with", ()))
    if other_hosts and revoke_tokens and not revoke_shared_tokens:
        raise InvalidInput(
            f"{name} shares its token with {other_hosts}, which would get no more renewals",
            f"Nothing was changed. To remove only {name}, omit --revoke-tokens. To revoke the token anyway, add "
            "--revoke-shared-tokens.",
        )
    removal = RemovalOutcome.predict(host, revoke_tokens=revoke_tokens)
    objects = [*_describe_checked_endpoints(client, [host]), *removal.describe()]
    if other_hosts and revoke_tokens:
        objects.append(f"{other_hosts} will get no more renewals")
    action = f"Remove the host {format_with_owner(host['name'], host['owner'])}"
    impacts = []
    if removal.revoked_token_ids:
        action += ", and revoke its tokens"
        impacts = request_impacts(session, client, "revoke", tokens=removal.revoked_token_ids)
    confirm_action(session, action, yes=yes, objects=objects, impacts=impacts)
    if revoke_tokens is None and not (other_hosts and removal.revoked_token_ids):
        revoke_tokens = bool(removal.revoked_token_ids)  # as confirmed, whatever the leader's release and default
    client.delete(path, {"revoke_tokens": encode_choice(revoke_tokens), "revoke_shared_tokens": revoke_shared_tokens})
    result = {"owner": host["owner"], "name": host["name"], "removal": removal._asdict()}
    revocation = ", and revoked its tokens" if removal.revoked_token_ids else ""
    session.print_result(result, f"Removed the host {name}{revocation}.")
    removal.print_next_steps()


@click.command("prune", cls=Command, examples="acme-manager host prune")
@click.option("--keep-tokens", is_flag=True, help="Keep the hosts' tokens. A host reappears with its next report.")
@confirmation_options
@click.pass_obj
def prune_hosts(session: Session, keep_tokens: bool, yes: bool) -> None:
    """Remove all offline hosts, and revoke their tokens as 'host remove' does. Their certificates stay."""
    offline_hosts = session.client.get_all("/hosts", {"status": "offline"})
    objects = [format_with_owner(host["name"], host["owner"]) for host in offline_hosts]
    objects += _describe_checked_endpoints(session.client, offline_hosts)
    action = f"Remove {format_count(len(offline_hosts), 'offline host')}"
    if session.client.is_admin and not keep_tokens:
        action += ", and revoke the agent tokens that nothing else uses"
    confirm_action(session, action, yes=yes, objects=objects)
    query = {"revoke_tokens": "false" if keep_tokens else None}
    try:
        result = session.client.request("POST", "/hosts/dismiss-offline", query=query).json()
    except ApiError as error:
        if error.problem_type != "not-found":
            raise
        session.print_result({"hosts": 0}, "There are no offline hosts that you may remove.")
        return
    removal = RemovalOutcome.from_response(result, offline_hosts)
    revoked_count = format_count(len(removal.revoked_token_ids), "token")
    session.print_result(result, f"Removed {format_count(result['hosts'], 'host')}, and revoked {revoked_count}.")
    removal.print_next_steps()
