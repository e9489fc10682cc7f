"""Applies a plan through the API."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

from acme_manager.admin_cli.api.client import ORDER_TIMEOUT_SECONDS, ApiClient, build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.lookup import CertificateRef
from acme_manager.admin_cli.commands.certificates.order import WaitingForHost, cancel_running_order, explain_csr_wait
from acme_manager.admin_cli.declarative.changes import Change
from acme_manager.admin_cli.declarative.impacts import needs_confirmation
from acme_manager.admin_cli.declarative.model import CERTIFICATE, ENDPOINT, ISSUER, TEAM, TOKEN, Kind
from acme_manager.admin_cli.declarative.server_settings import Secrets, change_server_settings, sort_by_dependency
from acme_manager.admin_cli.declarative.server_state import ExistingResource, build_request_body
from acme_manager.admin_cli.declarative.token_secrets import TokenDirectory
from acme_manager.admin_cli.local_io.output import print_note
from acme_manager.admin_cli.messages.errors import ApiError, CliError, ConnectionLost, ExitCode, NoAccess
from acme_manager.admin_cli.messages.text import format_count
from acme_manager.admin_cli.resources.impact import get_previewed_revocation
from acme_manager.common.portable.object_ids import strip_default_owner

Status = Literal["applied", "failed", "pending", "waiting", "skipped"]

_MAX_CONCURRENT_ORDERS = 4


class Outcome(NamedTuple):
    """The result of a change. A new token has either `secret_file` or `secret`."""

    change: Change
    status: Status
    message: str = ""
    exit_code: int = ExitCode.SUCCESS
    secret: str = ""
    secret_file: Path | None = None


class PlanExecutor:
    """Applies changes, and passes each outcome to `report` as soon as it is known.

    A failed change doesn't stop the changes that don't depend on it. The order is: DNS credentials; issuers; teams,
    whose limits must apply first; renames; certificates; tokens, whose secrets must not wait in memory for slow orders;
    endpoints; deletions. A deletion comes earlier only if another change needs its place in a quota.
    """

    def __init__(
        self, session: Session, token_directory: TokenDirectory, secrets: Secrets, report: Callable[[Outcome], None]
    ) -> None:
        self._session = session
        self._token_directory = token_directory
        self._secrets = secrets
        self._report = report
        self._failed_issuers: set[str] = set()
        self._failed_teams: set[str] = set()
        self._failed_renames: set[tuple[str, str]] = set()  # by kind and new name
        self._version_after_rename: dict[str, str] = {}  # by the certificate's new name
        self._renames_with_order: dict[str, Change] = {}  # by the certificate's new name
        self._deletions: dict[tuple[str, str], Change] = {}  # not yet tried, by kind and name
        self._has_failures = False
        self._has_lost_access = False

    def apply_changes(self, changes: Sequence[Change]) -> None:
        """Apply all changes, or report why a change was not applied."""

        def select(kind: Kind) -> list[Change]:
            return [change for change in changes if change.kind is kind and change.action not in {"rename", "delete"}]

        self._deletions = {(change.kind.noun, change.name): change for change in changes if change.action == "delete"}
        self._apply_in_order(sort_by_dependency([change for change in changes if change.action != "delete"]))
        self._apply_in_order(select(TEAM))
        renames = [change for change in changes if change.action == "rename"]
        self._renames_with_order = _select_renames_with_order(renames, select(CERTIFICATE))
        self._apply_in_order([change for change in renames if change not in self._renames_with_order.values()])
        self._apply_concurrently([change for change in select(CERTIFICATE) if not change.required_deletions])
        self._apply_in_order([change for change in select(CERTIFICATE) if change.required_deletions])
        self._apply_in_order(select(TOKEN))
        self._apply_in_order(select(ENDPOINT))
        deletions = list(self._deletions.values())
        self._apply_in_order([change for change in deletions if change.kind.has_owner])
        self._apply_in_order(sort_by_dependency(deletions)[::-1])

    def _apply_in_order(self, changes: Sequence[Change]) -> None:
        for change in changes:
            if change.required_deletions:
                self._apply_swap(self._session.client, change)
            else:
                self._record(self._try_change(self._session.client, change))

    def _apply_swap(self, client: ApiClient, change: Change) -> None:
        """Apply a change after the deletions that it requires, and undo these deletions unless the change succeeds."""
        deleted: list[Outcome] = []
        try:
            for name in change.required_deletions:
                outcome = self._try_change(client, self._deletions.pop((change.kind.noun, name)))
                if outcome.status != "applied":
                    self._record(outcome)
                    outcome = Outcome(
                        change, "skipped", f"the quota is full, because {strip_default_owner(name)} was not deleted"
                    )
                    break
                deleted.append(outcome)
            else:
                outcome = self._try_change(client, change)
            self._record(outcome)
            if outcome.status != "applied":
                deleted = [_undo_deletion(client, deletion.change) for deletion in deleted]
        finally:  # also after Ctrl-C
            for deletion in deleted:
                self._record(deletion)

    def _apply_concurrently(self, changes: Sequence[Change]) -> None:
        """Apply changes in threads. These are daemons, so that Ctrl-C doesn't wait for the orders in progress."""
        waiting = queue.SimpleQueue[Change]()
        finished = queue.SimpleQueue[Outcome | Exception]()
        for change in changes:
            waiting.put(change)

        def work(client: ApiClient) -> None:
            try:
                while True:
                    finished.put(self._try_change(client, waiting.get_nowait()))
            except queue.Empty:
                return
            except Exception as error:  # noqa: BLE001 raised again below
                finished.put(error)

        if changes:
            print_note(f"Waiting for {format_count(len(changes), 'certificate')} …")
        for _ in changes[:_MAX_CONCURRENT_ORDERS]:
            client = self._session.create_client(self._session.client.context)
            threading.Thread(target=work, args=(client,), daemon=True).start()
        for _ in changes:
            outcome = finished.get()  # every request has a timeout
            if isinstance(outcome, Exception):
                raise outcome
            self._record(outcome)

    def _record(self, outcome: Outcome) -> None:
        rename = self._get_rename_with_order(outcome.change)
        if rename is not None and outcome.status == "applied":
            self._record(Outcome(rename, "applied"))
        elif rename is not None:
            self._record(Outcome(rename, "skipped", "the name changes only together with the new version"))
        if outcome.status != "applied":
            self._has_failures = True
            if outcome.change.kind is ISSUER:
                self._failed_issuers.add(outcome.change.name)
            if outcome.change.kind is TEAM:
                self._failed_teams.add(outcome.change.name)
            if outcome.change.action == "rename":
                self._failed_renames.add((outcome.change.kind.noun, outcome.change.name))
        self._report(outcome)

    def _get_rename_with_order(self, change: Change) -> Change | None:
        is_order = change.kind is CERTIFICATE and change.action == "replace"
        return self._renames_with_order.get(change.name) if is_order else None

    def _try_change(self, client: ApiClient, change: Change) -> Outcome:
        reason = self._find_reason_to_skip(change)
        if reason:
            return Outcome(change, "skipped", reason)
        try:
            return self._send_change(client, change)
        except WaitingForHost as error:
            return Outcome(change, "waiting", _describe_failure(change, error), error.exit_code)
        except CliError as error:
            if error.exit_code == ExitCode.NO_ACCESS and not isinstance(error, ConnectionLost):
                self._has_lost_access = True
            status: Status = "pending" if error.exit_code == ExitCode.APPROVAL_PENDING else "failed"
            return Outcome(change, status, _describe_failure(change, error), error.exit_code)

    def _find_reason_to_skip(self, change: Change) -> str:
        if self._has_lost_access:
            return "the server is no longer accessible"
        if change.action == "delete" and self._has_failures:
            return "nothing is deleted until all other changes have been applied"
        if change.settings.get("issuer") in self._failed_issuers:
            return "the issuer could not be saved"
        if change.settings.get("owner") in self._failed_teams:
            return "the owner's team could not be saved"
        if (change.kind.noun, change.name) in self._failed_renames:
            return f"the {change.kind.noun} could not be renamed"
        return ""

    def _send_change(self, client: ApiClient, change: Change) -> Outcome:
        if change.creates_secret:
            with self._token_directory.prepare_writer(change) as write_secret:
                secret = _issue_token_secret(client, change)
                file = write_secret(secret)
            return Outcome(change, "applied", secret="" if file else secret, secret_file=file)
        if not change.kind.has_owner:
            change_server_settings(client, change, self._secrets)
        elif change.kind is TEAM:
            _change_team(client, change)
        elif change.kind is TOKEN:
            _change_token(client, change)
        elif change.kind is ENDPOINT:
            _change_endpoint(client, change)
        elif change.action == "rename":
            self._version_after_rename[change.name] = _rename_certificate(client, change)
        else:
            rename = self._get_rename_with_order(change)
            version = self._version_after_rename.get(change.name, "")
            _change_certificate(client, change, version, moved_from=rename.old_name if rename else "")
        return Outcome(change, "applied")


def _select_renames_with_order(renames: Sequence[Change], certificate_changes: Sequence[Change]) -> dict[str, Change]:
    """Return the renames that the server applies with a new version, by the new name. Transfers are separate."""
    reissued_names = {change.name for change in certificate_changes if change.action == "replace"}
    return {
        rename.name: rename
        for rename in renames
        if rename.kind is CERTIFICATE
        and rename.name in reissued_names
        and rename.old_name.partition("/")[0] == rename.settings["owner"]
    }


def _undo_deletion(client: ApiClient, deletion: Change) -> Outcome:
    """Restore a certificate or an endpoint, and return the final outcome of its deletion."""
    try:
        if deletion.kind is ENDPOINT:
            _change_endpoint(client, deletion._replace(action="create"))
        else:
            reference = CertificateRef.from_json(dict(deletion.settings))
            client.request("POST", "/certificate/restore", query={"owner": reference.owner}, body=reference.body)
    except CliError as error:
        print_note(
            f"Warning: {strip_default_owner(deletion.name)} was deleted, and can't be restored: {error.message}",
            "yellow",
        )
        return Outcome(deletion, "applied")
    restored = "restored with a new version" if get_previewed_revocation(deletion.impact) else "restored"
    return Outcome(deletion, "skipped", f"it was {restored}, because its replacement was not applied")


def _describe_failure(change: Change, error: CliError) -> str:
    advice = error.advice
    is_outcome_unknown = isinstance(error, NoAccess) or (
        isinstance(error, ApiError) and error.status >= 500 and not error.nothing_changed
    )
    if change.creates_secret and is_outcome_unknown:
        advice = (
            "If 'acme-manager diff' no longer lists this token, its secret was lost with the response. Get another "
            f"secret with: acme-manager token rotate {change.name}"
        )
    elif isinstance(error, ApiError) and error.status == 412:
        advice = "The certificate has changed since the plan was computed. Run the command again."
    return "\n".join(filter(None, (error.message, advice)))


def _change_team(client: ApiClient, change: Change) -> None:
    path = build_path("team", change.name)
    if change.action == "delete":
        client.delete(path, {"revoke_tokens": True})  # the plan has revoked all but tokens that were created since
        return
    body = build_request_body(TEAM, change.settings)
    del body["owner"]
    client.put(path, body)


def _change_endpoint(client: ApiClient, change: Change) -> None:
    if change.action == "delete":
        assert change.existing is not None
        client.delete(build_path("endpoints", change.existing.record["id"]))
    else:
        body = build_request_body(ENDPOINT, change.settings)
        client.request("POST", "/endpoints", body=body, is_repeatable=True)


def _issue_token_secret(client: ApiClient, change: Change) -> str:
    body = build_request_body(TOKEN, change.settings)
    if change.existing is None:
        return str(client.post("/token", body)["token"])
    return str(client.put("/token", {"id": change.existing.record["id"], **body})["token"])


def _change_token(client: ApiClient, change: Change) -> None:
    """Revoke a token, or rename or update it and keep its secret."""
    assert change.existing is not None
    token_id = change.existing.record["id"]
    if change.action == "delete":
        client.delete(build_path("token", token_id))
        return
    keys = ["name"] if change.action == "rename" else change.changed_keys
    changed = {key: change.settings[key] for key in keys if key != "renewable_for"}
    if changed:
        client.put("/token", {"id": token_id, "keep_secret": True, **build_request_body(TOKEN, changed)})
    if "renewable_for" in change.changed_keys and not change.settings["machine"]:
        client.put(build_path("token", token_id, "renewal"), {"renewable_for": change.settings["renewable_for"]})


def _build_version_header(existing: ExistingResource, version_after_rename: str = "") -> dict[str, str]:
    version = version_after_rename or existing.record.get("updated_at", 0)
    return {"If-Match": f'"{version}"'}


def _rename_certificate(client: ApiClient, change: Change) -> str:
    """Rename a certificate, unless it has changed since the plan. Return its new version."""
    assert change.existing is not None
    body = {"id": change.old_name, "new_id": change.name}
    response = client.request("POST", "/certificate/rename", body=body, headers=_build_version_header(change.existing))
    return str(response.json()["version"])


def _change_certificate(client: ApiClient, change: Change, version_after_rename: str, *, moved_from: str) -> None:
    """Create, update or delete a certificate, unless it has changed since the plan: an agent may have taken it over."""
    body = build_request_body(CERTIFICATE, change.settings)
    query = {"owner": body.pop("owner")}
    if change.existing is None:
        client.request("POST", "/certificate", query=query, body=body, timeout_seconds=ORDER_TIMEOUT_SECONDS)
        return
    headers = _build_version_header(change.existing, version_after_rename)
    if change.action == "delete":
        segments = [body["name"]] if body["name"] else [body["issuer"], body["domain"]]
        revoke = get_previewed_revocation(change.impact)
        if revoke is not None:
            query["revoke"] = str(revoke).lower()
        path = build_path("certificate", *segments)
        client.request("DELETE", path, query=query, headers=headers, timeout_seconds=ORDER_TIMEOUT_SECONDS)
        return
    body["revoke"] = False
    if moved_from:
        body["moved_from"] = moved_from
    if needs_confirmation(change):  # as the plan has shown
        body["allow_in_use"] = True
    reference = CertificateRef.from_json(change.existing.record)
    if change.cancels_order:
        cancel_running_order(client, reference)
    with explain_csr_wait(reference):
        client.request(
            "PUT", "/certificate", query=query, body=body, headers=headers, timeout_seconds=ORDER_TIMEOUT_SECONDS
        )
