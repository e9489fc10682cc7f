"""Finds the certificate that a command line names."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping
from contextlib import suppress
from http import HTTPStatus
from typing import NamedTuple

import click

from acme_manager.admin_cli.api.client import ApiClient, JsonObject, build_path
from acme_manager.admin_cli.api.session import SERVER_OWNER
from acme_manager.admin_cli.messages.errors import ApiError, CliError, InvalidInput
from acme_manager.admin_cli.messages.text import format_command, format_count
from acme_manager.admin_cli.parsing.object_names import format_id, split_owner
from acme_manager.admin_cli.parsing.options import combine_options

_MAX_CANDIDATES = 10

selection_options = combine_options(
    click.option("--owner", metavar="OWNER", help="The owner, if several certificates match."),
    click.option("--issuer", metavar="ISSUER", help="The issuer, if several certificates match."),
)
certificate_argument = combine_options(click.argument("certificate"), selection_options)


class CertificateRef(NamedTuple):
    """The identity of a certificate: its owner, and either its name or its issuer and domain."""

    owner: str
    issuer: str = ""
    domain: str = ""
    name: str = ""

    @classmethod
    def from_json(cls, record: JsonObject) -> CertificateRef:
        """Return the identity of a certificate in a response."""
        if record.get("name"):
            return cls(record["owner"], name=record["name"])
        return cls(record["owner"], record["issuer"], record["domain"])

    @property
    def id(self) -> str:
        """`OWNER/NAME` or `OWNER/ISSUER/DOMAIN`."""
        return "/".join(filter(None, self))

    @classmethod
    def from_id(cls, certificate_id: str) -> CertificateRef:
        """Parse `OWNER/NAME` or `OWNER/ISSUER/DOMAIN`."""
        owner, *parts = certificate_id.split("/", 2)
        return cls(owner, name=parts[0]) if len(parts) == 1 else cls(owner, *parts)

    @property
    def label(self) -> str:
        """The ID as messages show it."""
        return format_id(self.id)

    @property
    def body(self) -> JsonObject:
        """The fields that name the certificate in a request body."""
        return {"name": self.name} if self.name else {"issuer": self.issuer, "domain": self.domain}

    @property
    def query(self) -> JsonObject:
        """The query parameters that name the certificate."""
        return {"owner": self.owner, **self.body}

    @property
    def path(self) -> str:
        """The path for GET and DELETE, which also need `query`. With a name, the path is ignored."""
        return build_path("certificate", self.issuer or "-", self.domain or "-")


class CertificateNotFound(CliError):
    """No certificate has a name or primary domain."""


def format_certificate_command(verb: str, certificate_id: str, *options: str) -> str:
    """Return a `certificate` command that selects exactly this certificate."""
    reference = CertificateRef.from_id(certificate_id)
    if reference.issuer and reference.label != certificate_id:
        options = ("--issuer", reference.issuer, *options)
    return format_command("certificate", verb, format_id(certificate_id), *options)


def complete_certificate_command(certificate_id: str, command: str) -> str:
    """Return the command of an advice step, with this certificate's shortest ID if the command acts on it."""
    match command.replace(shlex.quote(certificate_id), "CERTIFICATE", 1).split():
        case ["acme-manager", "certificate", verb, "CERTIFICATE", *options]:
            return format_certificate_command(verb, certificate_id, *options)
        case ["acme-manager", "host", "add", "CERTIFICATE"]:
            return format_command("host", "add", certificate_id)
        case _:
            return command


def select_certificate(
    candidate_ids: Iterable[str], certificate: str, owner: str | None = None, issuer: str | None = None
) -> CertificateRef | None:
    """Return the candidate that `[OWNER/]NAME` means, or else the certificate that the text names as an ID.

    Raises InvalidInput if several candidates match.
    """
    exact = _parse_id(certificate, owner, issuer)
    owner, name = split_owner(certificate, owner)
    matches = [
        candidate
        for candidate in map(CertificateRef.from_id, dict.fromkeys(candidate_ids))
        if owner in {None, candidate.owner}
        and (candidate.name == name or (candidate.domain == name.lower() and issuer in {None, candidate.issuer}))
    ]
    return exact if exact in matches or not matches else _require_one(dict.fromkeys(matches, ""), certificate)


def find_certificate(client: ApiClient, certificate: str, owner: str | None, issuer: str | None) -> CertificateRef:
    """Return the certificate with this ID, name or primary domain. Raises CliError unless exactly one matches."""
    exact = _parse_id(certificate, owner, issuer)
    if exact is not None:
        return _resolve_domain_of_owner(client, exact, issuer) if exact.name else exact
    filters = {"owner": owner, "issuer": issuer}
    matches = _search(client, **filters, name=certificate) | _search(client, **filters, domain=certificate)
    if issuer and not matches:  # after a move, the server's filter no longer matches the issuer in the ID
        of_domain = _search(client, owner=owner, domain=certificate)
        matches = {match: key_host for match, key_host in of_domain.items() if match.issuer == issuer}
    if matches:
        # The web UI may have the same domain as a site. The domain then means the site's certificate.
        user_matches = {
            match: key_host
            for match, key_host in matches.items()
            if match.owner != SERVER_OWNER or match.name == certificate
        }
        return _require_one(user_matches or matches, certificate)
    similar = _search(client, **filters, q=certificate)
    advice = "Run 'acme-manager certificate list'. For running and failed requests, run 'acme-manager status'."
    if similar:
        advice = "\n  ".join(
            [
                "Did you mean one of these?",
                *(_add_key_host(match.label, key_host) for match, key_host in similar.items()),
            ]
        )
    with suppress(CliError):  # the caller may not be allowed to read these lists
        advice = _explain_absence(client, certificate, owner, issuer) or advice
    raise CertificateNotFound(f"no certificate has the name or primary domain '{certificate}'", advice)


def can_dismiss_alert(alert: JsonObject) -> bool:
    """Return True if an alert has failed requests that the caller may dismiss."""
    return any(action["name"] == "dismiss" for action in alert["actions"])


def _explain_absence(client: ApiClient, certificate: str, owner: str | None, issuer: str | None) -> str:
    """Return the next step for a failed request or a deleted certificate; otherwise an empty string."""
    for alert in client.get_all("/alerts"):
        ids = [affected["id"] for affected in alert["certificates"]]
        if can_dismiss_alert(alert) and select_certificate(ids, certificate, owner, issuer):
            requests = format_count(alert["certificate_count"], "failed request")
            dismiss = format_command("alert", "dismiss", alert["id"])
            return f"The request has failed. Fix the cause and request it again. To remove {requests}, run: {dismiss}"
    ids = list_readable_ids(client, "/certificates/deleted", {"owner": owner, "q": certificate})
    deleted = select_certificate(ids, certificate, owner, issuer)
    if deleted is None:
        return ""
    return f"The certificate was deleted. To undo that, run: {format_certificate_command('restore', deleted.id)}"


def find_certificate_or_order(
    client: ApiClient, certificate: str, owner: str | None, issuer: str | None
) -> CertificateRef:
    """Like `find_certificate`, but also find a certificate whose first order is running or has failed."""
    try:
        return find_certificate(client, certificate, owner, issuer)
    except CertificateNotFound:
        ids = [order["certificate"]["id"] for order in client.get("/status")["running_orders"]]
        ids += [affected["id"] for alert in client.get_all("/alerts") for affected in alert["certificates"]]
        reference = select_certificate(ids, certificate, owner, issuer)
        if reference is None:
            raise
        return reference


def find_deleted_certificate(
    client: ApiClient, certificate: str, owner: str | None, issuer: str | None
) -> CertificateRef:
    """Like `find_certificate`, but among the deleted certificates."""
    owner, name = split_owner(certificate, owner)
    ids = list_readable_ids(client, "/certificates/deleted", {"owner": owner, "q": name})
    reference = select_certificate(ids, certificate, owner, issuer)
    if reference is None:
        raise CertificateNotFound(
            f"no deleted certificate has the name '{certificate}'",
            f"To find its name, run: {format_command('certificate', 'list-deleted', certificate)}",
        )
    return reference


def list_readable_ids(client: ApiClient, path: str, query: JsonObject) -> list[str]:
    """Return the certificate IDs in a list. A token that can't read the list gets none, and must give a full ID."""
    return [item.get("certificate", item)["id"] for item in _list_readable(client, path, query)]


def _list_readable(client: ApiClient, path: str, query: JsonObject) -> list[JsonObject]:
    try:
        return client.get_all(path, query)
    except ApiError as error:
        if error.status not in {HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND}:
            raise
        return []


def _parse_id(certificate: str, owner: str | None, issuer: str | None) -> CertificateRef | None:
    """Return None for a text without an owner, such as a domain. Raises InvalidInput."""
    if not certificate.strip():
        raise InvalidInput("CERTIFICATE is empty")
    _, name = split_owner(certificate, owner)
    if name == certificate or name.endswith("/"):
        return None
    reference = CertificateRef.from_id(certificate)
    if reference.issuer and issuer not in {None, reference.issuer}:
        raise InvalidInput(f"--issuer contradicts the ID {reference.id}")
    return reference


def _resolve_domain_of_owner(client: ApiClient, exact: CertificateRef, issuer: str | None) -> CertificateRef:
    """Read `OWNER/NAME` as `OWNER/DOMAIN`, unless a current, deleted or requested certificate has that very ID."""
    if "." not in exact.name:
        return exact
    records = _list_readable(client, "/certificates", {"owner": exact.owner, "issuer": issuer, "domain": exact.name})
    if (
        not records
        or _search(client, **exact.query)
        or exact.id in list_readable_ids(client, "/certificates/deleted", {"owner": exact.owner, "q": exact.name})
        or client.exists("/certificate/attempts", exact.query)
    ):
        return exact
    return _require_one(_index_key_hosts(records), exact.id)


def _search(client: ApiClient, **query: str | None) -> dict[CertificateRef, str]:
    return _index_key_hosts(client.get_all("/certificates", query, limit=_MAX_CANDIDATES))


def _index_key_hosts(records: Iterable[JsonObject]) -> dict[CertificateRef, str]:
    """Return the certificates of a list, each with the host that holds its key, if any."""
    return {CertificateRef.from_json(record): record.get("key_host", "") for record in records}


def _add_key_host(label: str, key_host: str) -> str:
    return f"{label} (key on {key_host})" if key_host else label


def _require_one(key_hosts: Mapping[CertificateRef, str], text: str) -> CertificateRef:
    if len(key_hosts) > 1:
        lines = [_add_key_host(match.id, key_host) for match, key_host in key_hosts.items()]
        raise InvalidInput(f"several certificates match '{text}'", "\n  ".join(["Use one of these IDs:", *lines]))
    return next(iter(key_hosts))
