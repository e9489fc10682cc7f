"""An in-memory node with a chosen number of records in each collection that users can grow."""

from __future__ import annotations

import copy
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from datetime import timedelta
from typing import Any

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.common.errors import ApprovalPending
from acme_manager.domain.access.approval import ApprovalParticipant
from acme_manager.domain.access.origin import Person
from acme_manager.domain.access.session import build_api_key_login
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import (
    COMBINABLE_SCOPES,
    Scope,
    Token,
    encode_bearer_token,
    format_token_expiry,
    hash_secret,
    token_to_storage_record,
)
from acme_manager.domain.certificates.certificate import (
    StoredCertificate,
    encode_quoted_text,
    stored_certificate_to_json,
)
from acme_manager.domain.deployments.downloads import build_key_copy
from acme_manager.domain.discovery.discovered import DiscoveryReport, DiscoveryReportItem
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.domain.endpoints.state import EndpointProblem, EndpointProblemCode, EndpointState
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.server.services.access.approval_requests import sending_approval_requests
from acme_manager.server.services.access.users.management import MAX_USERS
from acme_manager.server.services.access.users.store import InvitationLink, User, UserRole
from acme_manager.server.services.certificate_store.host_csrs import NextCsr
from acme_manager.server.services.runtime.background_tasks import WorkerGroup
from tests.fakes.dns import MemoryLookup
from tests.support.tokens import with_inferred_provenance
from tests.unit.domain.discovery.samples import make_certificate, pem
from tests.unit.server.api.harness import ADMIN, Api
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import NOW
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.browser import Browser, administrator
from tests.unit.server.web.marked_data import ALICE, open_planted

OWNER = ALICE.owner
_WORKERS_THAT_START_ORDERS = {"renewal", "operations"}  # they run only inside a leadership term
Worker = Callable[[], Awaitable[object]]


@attrs.frozen(kw_only=True)
class FilledNode:
    """A node, its periodic workers by name, an administrator's browser, and the headers of a token of `OWNER`."""

    api: Api
    size: int
    workers: Mapping[str, Worker]
    browser: Browser
    form_token: str
    token_headers: Mapping[str, str]

    @contextmanager
    def undo_changes(self) -> Iterator[None]:
        """Restore the shared map and storage after the block, except for the audit log."""
        cluster = self.api.harness.cluster
        histories = self.api.harness.storage._histories
        entries = dict(cluster._entries)
        changed_histories: dict[str, Any] = {}
        read_history = self.api.harness.storage._history

        async def save_and_read_history(path: str) -> Any:
            if path not in changed_histories and "audit" not in path:
                changed_histories[path] = list(map(copy.copy, histories.get(path, ())))
            return await read_history(path)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self.api.harness.storage, "_history", save_and_read_history)
            yield
        for path, history in changed_histories.items():
            histories[path] = history
            if not history:
                del histories[path]
        for key in sorted({key for key, _ in entries.items() ^ cluster._entries.items()}):
            if "audit" not in key:
                cluster._set(key, entries.get(key))


@asynccontextmanager
async def open_filled_node(size: int) -> AsyncIterator[FilledNode]:
    """Open a node with `size` teams and users (below their limit), and one owner with `size` records of each kind."""
    workers: dict[str, Worker] = {}
    make_periodic_loop = WorkerGroup.make_periodic_loop

    def record_worker(group: WorkerGroup, period: float, name: str, work: Any, wakeup: Any = None) -> Any:
        if name not in _WORKERS_THAT_START_ORDERS:
            workers[name] = work
        return make_periodic_loop(group, period, name, work, wakeup)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(WorkerGroup, "make_periodic_loop", record_worker)
        async with open_planted(ALICE, lookup=MemoryLookup({})) as api:
            patch.undo()
            await _fill(api, size)
            browser = await administrator(api)
            yield FilledNode(
                api=api,
                size=size,
                workers=workers,
                browser=browser,
                form_token=(await browser.get("token-create")).root.all("input", name="form_token")[0]["value"],
                token_headers={"Authorization": f"Bearer {encode_bearer_token('caller', 'caller')}"},
            )


async def _fill(api: Api, size: int) -> None:
    await api.services.access.teams.save_team(OWNER, Team())
    for number in range(size):
        team = Team(groups=(f"group{number}",), protected_names=(f"*.team{number}.example",))
        await api.services.access.teams.save_team(f"team{number}", team)
    for number in range(size):
        _add_certificate_with_host(api, number)
        _add_token(api, f"token{number}", days_left=1 + number / size, domains=(f"*.client{number}.example",))
        if number % 4 == 0:
            _add_token(api, f"expired{number}", days_left=-2)  # kept, because its usage is unknown
            _add_token(api, f"finished{number}", days_left=-2, duration="1d")
        await _add_approval_request(api, number)
    for token_id in ("caller", ALICE.place["token"]):
        _add_token(api, token_id, days_left=80, scope=COMBINABLE_SCOPES)
    _add_token(api, ALICE.place["machine"], days_left=80, purpose="host new.example")
    found = tuple(
        DiscoveryReportItem(certificate=pem(make_certificate(name, name)), place=f"{name}:443")
        for name in map("found{}.example".format, range(size))
    )
    await api.services.features.discovery.record_submission(OWNER, DiscoveryReport(by="scan", found=found))
    await _add_next_csrs(api)
    await _add_endpoints(api, size)
    await _add_users(api, min(size, MAX_USERS - 1))


async def _add_next_csrs(api: Api) -> None:
    expires_at = NOW + timedelta(days=80)
    for held in api.harness.state.certificates.records():
        if held.key_token:
            entry = NextCsr(
                serial=held.serial,
                csr=csr_for(held.domain),
                machine_id="",
                secret_version=api.services.orders.host_csr_store.get_secret_version(held),
                key_hashes=("0" * 64,),
                expires_at=expires_at,
            )
            await api.services.orders.host_csr_store.next.edit(held.ref.uid, lambda _, entry=entry: entry)


async def _add_users(api: Api, count: int) -> None:
    """Add users in chains of five invitations that begin with the SSO user `OWNER`. Each last user has only a link."""
    users = {}
    login = build_api_key_login(hash_secret(ADMIN["X-API-Key"]), NOW)
    for number in range(count):
        position = number % 5
        inviters = [Person(f"user{number - 1 - step}", has_api_key=True).actor_name for step in range(position)]
        has_link = position == 4
        uid = f"{number:016x}"
        users[uid] = User(
            uid=uid,
            name=f"user{number}",
            role=UserRole.ADMINISTRATOR,
            invited_at=NOW,
            inviters=(*inviters, Person(OWNER).actor_name),
            link=InvitationLink(code_hash=hash_secret(uid), inviter_login=login) if has_link else None,
            key_hash="" if has_link else hash_secret(uid),
        )
    await api.services.access.users.directory.collection.edit_record("", lambda stored: stored.update(users))


async def _add_endpoints(api: Api, size: int) -> None:
    """Add endpoints of an agent, so that no worker connects. Every second endpoint has a problem."""
    endpoints = [
        MonitoredEndpoint(owner=OWNER, host=f"host{number}.example", port=443, agent="gateway")
        for number in range(size)
    ]
    await api.services.features.endpoints.store.save(OWNER, endpoints)
    problem = EndpointProblem(code=EndpointProblemCode.UNREACHABLE, reason="no answer")
    for endpoint in endpoints[::2]:
        state = EndpointState(due_at=int(NOW.timestamp()), problems=(problem,))
        api.services.features.endpoints.registry.results.put(endpoint.key, state)


def _add_token(
    api: Api,
    token_id: str,
    *,
    days_left: float,
    duration: str = "90d",
    scope: tuple[Scope, ...] = (Scope.READ,),
    **fields: Any,
) -> None:
    token = Token(
        id=token_id,
        token_hash=hash_secret(token_id),
        username=OWNER,
        scope=scope,
        expires=format_token_expiry(NOW + timedelta(days=days_left)),
        duration=duration,
        limits_reading=True,
        created_by=f"oidc {OWNER}",
        **fields,
    )
    token = with_inferred_provenance(token)
    api.harness.storage.seed(f"tokens/{OWNER}/{token_id}", token_to_storage_record(token))
    api.harness.state.tokens.publish(token_id, token)


def _add_certificate_with_host(api: Api, number: int) -> None:
    """Add a certificate, a host and its token. Every second certificate has problems. All hosts share another one.

    Half of the hosts hold the keys of their certificates.
    """
    name = f"host{number}.example"
    is_healthy = number % 2 == 0
    added = certificate(
        name, OWNER, issuer="test", serial=f"a{number}", labels="env=prod", age=10 if is_healthy else 85
    )
    token_id = f"host{number}"
    if number % 4 >= 2:
        added = replace(added, key_token=token_id, quoted_csr=encode_quoted_text(csr_for(name)))
    stored = stored_certificate_to_json(StoredCertificate(certificate=added, cert="x"))
    api.harness.storage.seed(f"certificates/{added.key}", stored)
    api.harness.state.publish_certificate(added)
    if not is_healthy:
        failure = RenewalState(leaf=added.fingerprint, failures=3, error="refused", cause="dns", cure="time")
        api.harness.state.publish_renewal_state(added.key, failure)
        outdated = replace(build_key_copy(added, 0, "NAS"), serial=f"b{number}", issued_at=0)
        api.services.activity.fetches.places.add_download(added, outdated, by="API key", at=0)
    shared = InstalledCertificate(issuer="test", domain=ALICE.place["domain"], fingerprint="old")
    keys = (added.key, shared.build_certificate_key(OWNER))
    _add_token(api, token_id, days_left=80, purpose=f"host {name}", domains=(name,), certificates=keys)
    installed = InstalledCertificate(
        issuer="test",
        domain=name,
        fingerprint=added.fingerprint,
        check=f"{name}:443",
        served=ServedCertificateProbe(ok=is_healthy, fingerprint=added.fingerprint if is_healthy else "old"),
    )
    api.services.hosts.reports.accept_report(
        OWNER, AgentHostReport(host=name, certificates=(installed, shared)), sender=token_id
    )


async def _add_approval_request(api: Api, number: int) -> None:
    """Add a pending request of a team, and sometimes an approval for `OWNER`."""
    approvals = api.services.features.approvals
    name = f"www.team{number}.example"
    requester = Token(id="requester", token_hash="", username=OWNER)
    with suppress(ApprovalPending):
        async with sending_approval_requests():
            approvals.require_approval(certificate(name, f"team{number + 1}", issuer="test"), requester=requester)
    if number % 4 == 0:
        with pytest.raises(ApprovalPending) as pending:
            async with sending_approval_requests():
                approvals.require_approval(certificate(name, OWNER, issuer="test"), requester=requester)
        await approvals.approve(pending.value.ids[0], ApprovalParticipant(name="administrator", is_admin=True))
