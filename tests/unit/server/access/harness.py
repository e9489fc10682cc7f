"""An in-process node with two teams, on which each principal can send requests with its own credentials.

The `given_*` functions add what only some routes need, and put the values for a route's placeholders into
`Scene.values`.
"""

from __future__ import annotations

import base64
import html
import json
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from functools import cache, partial
from ipaddress import ip_address
from typing import Any
from unittest import mock
from urllib.parse import urlencode

import attrs
import trio.testing

from acme_manager.common.config.model import ApiKey, Flags, NotificationReceiver, SecretSource
from acme_manager.common.config.stored_dns_credentials import DnsCredentialsParams
from acme_manager.common.config.stored_issuer import IssuerParams
from acme_manager.common.config.ui import OidcConfig, UiConfig
from acme_manager.common.errors import IssuanceFailed
from acme_manager.common.ports.issuance import TrustBundle
from acme_manager.domain.access.restrictions import build_administrator_token
from acme_manager.domain.access.session import OidcIdentity
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import FULL_ACCESS_SCOPES, Scope, Token, encode_bearer_token, hash_secret
from acme_manager.domain.access.token_versions import compute_secret_version
from acme_manager.domain.bulk_operations.operation import BulkOperationKind
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.keys import compute_ari_certificate_id
from acme_manager.domain.deployments.downloads import build_key_copy
from acme_manager.domain.discovery.discovered import DiscoveryReport, DiscoveryReportItem, extract_discovery_fields
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.domain.endpoints.probe_report import EndpointProbeReport
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.imports.requests import CsrParams, ImportOptions
from acme_manager.domain.private_ca.crl_bundle import parse_crl_bundle
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.request_bodies import OperationParams, RenewParams, TokenParams
from acme_manager.server.acme_server.clients import CA_METADATA_PREFIX
from acme_manager.server.acme_server.eab_key_id import EabKeyId
from acme_manager.server.services.access.install_commands import InstallCommandCreator
from acme_manager.server.services.backup.backup import track_backup_outcome
from acme_manager.server.services.certificate_store.archive import compute_deletion_id
from acme_manager.server.services.features.imports.uploads import UploadedFile
from acme_manager.server.services.hosts.access.enrollment import EnrollingHost
from acme_manager.server.services.hosts.reports.registry import HOSTS_WORKER
from acme_manager.server.services.monitoring.notifications.stored_receiver import StoredReceiver
from acme_manager.server.services.runtime.follow_ups import FollowUpKind
from acme_manager.server.web.access.viewer import SESSION_COOKIE
from tests.fakes.ca import MemoryCa
from tests.fakes.crl_ca import CrlCa
from tests.fakes.dns import MemoryLookup
from tests.fakes.offline_ca import CA_BUNDLE, sign_csr
from tests.fakes.single_node import SingleNode
from tests.unit.domain.discovery.samples import make_certificate, pem
from tests.unit.server.access.caller import Caller
from tests.unit.server.access.principals import ACME_ACCOUNTS, MEMBERS, OVERSEERS, Principal
from tests.unit.server.access.private_cas import RecordingPrivateCas
from tests.unit.server.acme_server.harness import (
    URL,
    AcmeTestServer,
    Client,
    csr_for,
    der,
    key_change,
    open_acme_test_server,
)
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.hosts.migrating_host import MigratingHost, propose
from tests.unit.server.services.audit.sample_entries import plant_entry
from tests.unit.server.services.certificates.helpers import csr_for as build_api_csr
from tests.unit.server.services.harness import NOW, MovableClock, certificate_params
from tests.unit.server.web.access.helpers import configure_common

LAN_ADDRESS = "192.168.1.20"
DOMAIN = "store.shop.example"
"""The name of the certificate that most requests are about."""
LABEL, HOST, PURPOSE = "confidential-label", "confidential-host", "confidential-purpose"
ACME_DOMAIN, PROTECTED_DOMAIN = "acme.shop.example", "pay.shop.example"
CONFIDENTIAL = (DOMAIN, LABEL, HOST, PURPOSE)
"""Texts of the team `shop` that outsiders must not learn."""

_API_KEYS = {Principal.ADMINISTRATOR: "admin", Principal.AUDITOR: "auditor"}
_TOKENS: Mapping[Principal, Mapping[str, Any]] = {
    Principal.PLAIN_TOKEN: {},
    Principal.RESTRICTED_TOKEN: {"domains": ("*.dev.shop.example",)},
    Principal.READ_TOKEN: {"scope": (Scope.READ,)},
    Principal.VIEW_TOKEN: {"scope": (Scope.VIEW,)},
    Principal.REPORT_TOKEN: {"scope": (Scope.REPORT,)},
    Principal.OTHER_TOKEN: {"username": "blog"},
    Principal.ACME_ACCOUNT: {"domains": ("*.shop.example",)},
    Principal.OTHER_ACME_ACCOUNT: {"username": "blog", "domains": ("*.blog.example",)},
}
_OIDC = OidcConfig(issuer_url="https://login.example", client_id="manager", client_secret="secret")
_DEAD_NODE = "node-2"


class ClusterWithDeadNode(SingleNode):
    """A leader with a dead member that can be forgotten, and with storage that can be accepted."""

    def __init__(self) -> None:
        super().__init__()
        self.storage.adopt_storage = self._accept_storage

    def describe_members(self):
        dead = {"name": _DEAD_NODE, "state": "Unhealthy", "status": "dead", "address": "127.0.0.2:7946"}
        return [*super().describe_members(), dead]

    def forget_member(self, name):
        self.put(f"forgotten/{name}", b"1")

    async def _accept_storage(self):
        self.put("storage accepted", b"1")


@cache
def _is_in_snapshot(key: str) -> bool:
    ignored = ("audit", "/access-changes", "/ca-metadata/", "renewal-test")
    return not key.startswith(CA_METADATA_PREFIX) and not any(part in key for part in ignored)


@attrs.frozen
class Reply:
    status: int
    location: str
    text: str
    media_type: str

    @property
    def has_keys(self) -> bool:
        """Whether the body is a backup, or has a private key in any format."""
        is_backup = self.text.startswith("age-encryption.org/")
        return is_backup or "PRIVATE KEY-----" in self.text or self.media_type == "application/x-pkcs12"


@attrs.define(kw_only=True)
class Scene:
    acme_test_server: AcmeTestServer
    values: dict[str, str] = attrs.field(factory=dict)
    tokens: dict[Principal, Token] = attrs.field(factory=dict)
    bearers: dict[Principal, str] = attrs.field(factory=dict)
    certificate: Certificate = attrs.field(init=False)
    client_address: str = "127.0.0.1"
    _acme_clients: dict[Principal, Client] = attrs.field(factory=dict)
    _sessions: dict[Principal, tuple[str, str]] = attrs.field(factory=dict)

    @property
    def harness(self):
        return self.acme_test_server.harness

    @property
    def services(self):
        return self.acme_test_server.harness.services

    @property
    def plain_token(self) -> Token:
        return self.tokens[Principal.PLAIN_TOKEN]

    async def replace_plain_token(self, *scope: Scope, **fields) -> None:
        """Let `PLAIN_TOKEN` send its requests with a new token that has these scopes."""
        principal = Principal.PLAIN_TOKEN
        params = TokenParams(username="shop", scope=scope, **fields)
        self.tokens[principal], self.bearers[principal] = await self.services.access.tokens.create_token(params)
        self._sessions.pop(principal, None)

    def snapshot(self) -> dict[str, object]:
        """Return all shared and stored records, except logs, test results and the cache of the CAs' directories."""
        shared = {key: value for key, value in self.harness.cluster._entries.items() if _is_in_snapshot(key)}
        stored = {
            key: [(version.info, version.value) for version in versions]
            for key, versions in self.harness.storage._histories.items()
            if _is_in_snapshot(key)
        }
        return shared | stored

    async def acme_client(self, principal: Principal) -> Client:
        """Return the principal's ACME client. Only the two ACME principals have an account."""
        if principal not in self._acme_clients:
            client = self._acme_clients[principal] = self.acme_test_server.client()
            if principal in ACME_ACCOUNTS:
                await client.register(await self._eab(principal))
            else:
                client.account = (await self.acme_client(Principal.ACME_ACCOUNT)).account
        return self._acme_clients[principal]

    async def _eab(self, principal: Principal) -> dict[str, str]:
        token = self.tokens[principal]
        key = await self.acme_test_server.acme.master_secret.get_eab_credentials(token, EabKeyId(token.id))
        return {"kid": key.kid, "hmac_key": key.hmac_key}

    async def log_in(self, principal: Principal) -> tuple[str, str]:
        """Return the principal's session cookie and form token; both are empty if it can't log in."""
        if principal not in self._sessions:
            sessions, session = self.services.access.sessions, await self._new_session(principal)
            self._sessions[principal] = ("", "")
            if session is not None:
                self._sessions[principal] = (
                    await sessions.encrypt_session(session),
                    await sessions.compute_csrf_token(session.id),
                )
        return self._sessions[principal]

    async def _new_session(self, principal: Principal):
        sessions = self.services.access.sessions
        if principal in OVERSEERS:
            return sessions.log_in_with_api_key(_API_KEYS[principal])
        if principal in MEMBERS:
            group = "shop-staff" if principal is Principal.MEMBER else "blog-staff"
            person = OidcIdentity(subject=group, username=f"person-of-{group}", groups=(group,))
            return sessions.log_in_with_oidc(
                person.username, self.services.access.teams.get_login_rights(person, _OIDC)
            )
        if principal in self.bearers and principal is not Principal.REPORT_TOKEN:
            return await sessions.log_in_with_token(self.bearers[principal])
        return None

    async def credentials(self, principal: Principal, path: str) -> dict[str, str]:
        """Return the headers with the best credentials that a principal has for a path."""
        cookie, _ = await self.log_in(principal)
        if cookie and (path.startswith("/ui") or principal in MEMBERS):
            return {"Cookie": f"{SESSION_COOKIE}={cookie}"}
        if principal in OVERSEERS:
            return {"X-API-Key": _API_KEYS[principal]}
        if principal in self.bearers:
            return {"Authorization": f"Bearer {self.bearers[principal]}"}
        if principal in ACME_ACCOUNTS:  # EAB credentials are the only secret of the server that an ACME client has
            eab = await self._eab(principal)
            return {"Authorization": f"Bearer {encode_bearer_token(self.tokens[principal].id, eab['hmac_key'])}"}
        return {}

    async def send(self, principal: Principal, method: str, path: str, kind: str, body: Any) -> Reply:
        """Send a request whose body is of the `kind` json, form or acme, and wait for the work that it starts."""
        headers, content = await self.credentials(principal, path), b""
        if kind == "json":
            content = json.dumps(body).encode()
        elif kind == "form":
            _, form_token = await self.log_in(principal)
            content = urlencode({**body, "form_token": form_token}, doseq=True).encode()
            headers["Content-Type"] = "application/x-www-form-urlencoded"
        elif kind == "acme":
            client = await self.acme_client(principal)
            payload = b"" if body is None else json.dumps(body).encode()
            content = client.key.sign_jws(URL + path, payload, nonce=await client.nonce(), kid=client.account)
            headers["Content-Type"] = "application/jose+json"
        http = self.acme_test_server.http.app.test_client(use_cookies=False)
        scope = {"client": (self.client_address, 50000)}
        response = await http.open(path, method=method, headers=headers, data=content, scope_base=scope)
        text = (await response.get_data(as_text=False)).decode(errors="replace")
        await trio.testing.wait_all_tasks_blocked()
        location = response.headers.get("Location", "")
        return Reply(response.status_code, location, text.replace("<wbr>", ""), response.mimetype or "")


@asynccontextmanager
async def open_scene(packages_folder, given=None) -> AsyncIterator[Scene]:
    """Open a node on which `shop` has a certificate, a host that reports it, and one token of each kind."""
    async with open_acme_test_server(
        cluster=ClusterWithDeadNode(),
        clock=MovableClock(),
        fallback={"other": MemoryCa()},
        lookup=MemoryLookup({}),
        flags=Flags(cleanup=True, agent_packages=str(packages_folder)),
    ) as acme_server:
        services, scene = acme_server.harness.services, Scene(acme_test_server=acme_server)
        # No retries: there is no name server.
        with mock.patch("acme_manager.server.dns.rate_limiter._TRANSIENT_CAUSE", None):
            _configure(services.settings)
            await _populate(scene)
            if given is not None:
                await given(scene)
            await scene.harness.base.collections.flush()  # or the first request would store the changes of the set-up
            yield scene


def _configure(settings) -> None:
    config = settings.config
    auditor = ApiKey(hash=hash_secret(_API_KEYS[Principal.AUDITOR]), purpose="auditor", read_only=True)
    # Not in storage, so nothing is sent.
    receiver = NotificationReceiver(name="chat", to=SecretSource("notifications", "chat"))
    settings.apply_config(
        attrs.evolve(
            config,
            common=attrs.evolve(
                config.common,
                api_keys=(auditor,),
                admin_key_downloads=True,
                notifications=(receiver,),
                rate_limit_enabled=True,
                rate_limit_max_requests=9,
            ),
            ui=UiConfig(oidc=_OIDC, external_url="https://acme.example"),
            acme_server=attrs.evolve(config.acme_server, approval=True),
        )
    )


async def _populate(scene: Scene) -> None:
    services = scene.services
    # The first use stores the keys of sessions and of the ACME server, which must not count as a request's change.
    await services.access.sessions.compute_csrf_token("")
    await scene.acme_test_server.client().nonce()
    await services.access.teams.save_team("shop", Team(groups=("shop-staff",), protected_names=(PROTECTED_DOMAIN,)))
    await services.access.teams.save_team(
        "blog", Team(groups=("blog-staff",), names=("*.blog.example", PROTECTED_DOMAIN))
    )
    for principal, fields in _TOKENS.items():
        token, bearer = await services.access.tokens.create_token(
            TokenParams(**{"username": "shop", "scope": FULL_ACCESS_SCOPES, **fields})
        )
        scene.tokens[principal] = token
        if principal not in ACME_ACCOUNTS:
            scene.bearers[principal] = bearer
    stored = await services.certificates.actions.request(
        scene.plain_token, certificate_params(domain=DOMAIN, labels=f"a={LABEL}")
    )
    scene.certificate = stored.certificate

    code, _ = await services.hosts.enrollment.create_enrollment_code(
        scene.certificate, InstallCommandCreator(actor="API key")
    )
    invitation = await services.access.invitations.get_invitation(code.host_id)
    host_token, bearer = await services.hosts.enrollment.enroll_host(invitation, EnrollingHost(HOST), by="the test")
    scene.tokens[Principal.HOST_TOKEN], scene.bearers[Principal.HOST_TOKEN] = host_token, bearer
    _report(scene, sender=host_token.id)

    managed = TokenParams(username="shop", scope=FULL_ACCESS_SCOPES, domains=(DOMAIN,), duration="90d", purpose=PURPOSE)
    token, _ = await services.access.tokens.create_token(managed)
    scene.values |= {
        "token": token.id,
        "acme_token": scene.tokens[Principal.ACME_ACCOUNT].id,
        "host_token": host_token.id,
        "uid": host_token.bindings[0].uid,
        "host_token_mark": compute_secret_version(host_token),
        "serial": scene.certificate.serial,
        "dead_node": _DEAD_NODE,
    }


def _report(scene: Scene, sender: str) -> None:
    installed = InstalledCertificate(issuer="test", domain=DOMAIN, fingerprint=scene.certificate.fingerprint)
    scene.services.hosts.reports.accept_report(
        "shop", AgentHostReport(host=HOST, redelivers=True, certificates=(installed,)), sender=sender
    )


async def given_named_certificate(scene: Scene) -> None:
    """A certificate with the name `web`, to which the host is not enrolled."""
    await scene.services.certificates.actions.request(scene.plain_token, certificate_params(domain=DOMAIN, name="web"))


async def given_certificate_for_csr(scene: Scene) -> None:
    params = certificate_params(name="printer", domain=DOMAIN, csr=build_api_csr(DOMAIN))
    await scene.services.certificates.actions.request(scene.plain_token, params)


async def given_host_key(scene: Scene) -> None:
    """The host holds the certificate's key, and has a CSR for another key."""
    certificates = scene.services.certificates
    id = scene.certificate.id
    move = partial(
        certificates.host_keys.build_key_move,
        build_administrator_token("shop"),
        id,
        scene.values["host_token"],
        csr=build_api_csr(DOMAIN),
    )
    stored = await certificates.actions.validate_and_run(id, move)
    scene.values |= {"serial": stored.certificate.serial, "csr": build_api_csr(DOMAIN)}


async def given_host_with_server_keys(scene: Scene) -> None:
    """The host's agent can hold keys, and its token has the choice of `host add --server-keys`."""
    token_id = scene.values["host_token"]
    await scene.services.access.tokens.set_uses_server_keys(token_id, uses_server_keys=True)
    (host,) = scene.services.hosts.reports.reports_of_host("shop", HOST)
    scene.services.hosts.reports.accept_report("shop", attrs.evolve(host.report, holds_keys=True), sender=token_id)


async def given_pending_csr(scene: Scene) -> None:
    await scene.services.features.imports.csrs.get_or_create(scene.plain_token, CsrParams(name="bought", domain=DOMAIN))


async def given_signed_csr(scene: Scene) -> None:
    pending = await scene.services.features.imports.csrs.get_or_create(
        scene.plain_token, CsrParams(name="bought", domain=DOMAIN)
    )
    chain = sign_csr(pending.csr) + CA_BUNDLE
    scene.values |= {"chain": chain.decode(), "encoded_chain": base64.b64encode(chain).decode()}


async def given_imported_certificate(scene: Scene) -> None:
    await given_signed_csr(scene)
    files = [UploadedFile("chain.pem", scene.values["chain"].encode())]
    await scene.services.features.imports.importer.import_files(
        scene.plain_token, files, "", ImportOptions(name="bought")
    )


async def given_downloaded_copy(scene: Scene) -> None:
    certificate = scene.harness.state.certificates.get(f"shop/test/{DOMAIN}")
    places = scene.services.activity.fetches.places
    places.add_download(certificate, build_key_copy(certificate, 1, "NAS"), by="API key", at=1)
    await places.flush()


async def given_renewal(scene: Scene) -> None:
    await scene.services.certificates.actions.renew_for_caller(
        scene.plain_token, RenewParams(issuer="test", domain=DOMAIN)
    )


async def given_deletion(scene: Scene) -> None:
    scene.values["deletion_id"] = compute_deletion_id(scene.certificate)
    await scene.services.certificates.deletion.delete(scene.certificate.id, revoke=False)


async def given_running_order(scene: Scene) -> None:
    is_validating = trio.Event()

    async def hang_in_validation(step):
        if step == "validate":
            is_validating.set()
            await trio.sleep_forever()

    scene.harness.ca._before = hang_in_validation
    await scene.harness.certificates.begin_update(
        scene.plain_token, certificate_params(domain=DOMAIN, key_type="ec384")
    )
    await is_validating.wait()
    attempts = scene.harness.issuing.attempts
    for key, attempt in attempts._active.items():  # now, so that no delayed publication changes the scene
        attempts._publish_attempt(key, attempt)


async def given_follow_up(scene: Scene) -> None:
    await scene.harness.base.follow_ups.record(FollowUpKind.LEFTOVER_TXT_RECORD, "leftover.example", "Refused")
    alerts = await scene.send(Principal.ADMINISTRATOR, "GET", "/api/v1/alerts?q=leftover.example", "", None)
    scene.values["alert"] = json.loads(alerts.text)[0]["id"]


async def given_failed_request(scene: Scene) -> None:
    async def refuse(_step):
        raise IssuanceFailed("the CA refuses")

    ca, working = scene.harness.ca, scene.harness.ca._before
    ca._before = refuse
    with suppress(IssuanceFailed):
        await scene.services.certificates.actions.request(
            scene.plain_token, certificate_params(domain="failed.shop.example")
        )
    ca._before = working
    await trio.testing.wait_all_tasks_blocked()
    alerts = await scene.send(Principal.ADMINISTRATOR, "GET", "/api/v1/alerts?q=failed.shop.example", "", None)
    scene.values["alert"] = json.loads(alerts.text)[0]["id"]


async def given_silence(scene: Scene) -> None:
    await given_failed_request(scene)
    body = {"duration": "1h", "reason": "known"}
    path = f"/alerts/{scene.values['alert']}/silence"
    scene.values["silence"] = (await Caller(scene, Principal.PLAIN_TOKEN).json("POST", path, body, 201))["id"]


async def given_failing_renewal(scene: Scene) -> None:
    certificate = scene.harness.state.certificates.get(f"shop/test/{DOMAIN}")
    failure = RenewalState(leaf=certificate.fingerprint, failures=1, error="the CA refuses")
    scene.harness.state.publish_renewal_state(certificate.key, failure)


async def given_no_host(scene: Scene) -> None:
    """No host reports the certificate, so it can be transferred."""
    scene.harness.cluster.remove(next(key for key, _ in scene.harness.cluster.items("") if key.endswith(f"/{HOST}")))


async def given_departed_host(scene: Scene) -> None:
    """The host has reported only with a token that no longer exists."""
    await given_no_host(scene)
    _report(scene, sender="revoked")


async def given_offline_host(scene: Scene) -> None:
    scene.services.clock.at += timedelta(days=8)
    scene.services.hosts.reports.mark_offline_hosts()


async def given_lock_out_form(scene: Scene) -> None:
    """The summary of the host's tokens and certificates, which the form sends back."""
    page = await scene.send(Principal.ADMINISTRATOR, "GET", f"/ui/host-lock-out?owner=shop&host={HOST}", "", None)
    scene.values["known"] = html.unescape(re.findall(r'name="known" value="([^"]*)"', page.text)[0])


async def given_private_ca(scene: Scene) -> None:
    vars(scene.services.features)["private_cas"] = RecordingPrivateCas(scene.harness.cluster)


async def given_crl(scene: Scene) -> None:
    crl = CrlCa().crl(NOW)

    async def trust():
        return TrustBundle(roots="", revoked=crl)

    scene.harness.ca.fetch_trust_bundle = trust
    scene.values["key_id"] = parse_crl_bundle(crl)[0].signer.key_id


async def given_loaded_reports(scene: Scene) -> None:
    with scene.services.activity.worker_runs.record_run(HOSTS_WORKER, 60):
        pass


async def given_legacy_token(scene: Scene) -> None:
    """A restricted token of the first release, which still sees all certificates of its owner."""
    await scene.services.access.tokens._update_token_fields(scene.values["token"], limits_reading=False)


async def given_migration_command(scene: Scene) -> MigratingHost:
    scene.services.dns_solvers.lookup = MemoryLookup({f"{DOMAIN} A": ["192.0.2.1"]})
    headers = {"X-API-Key": _API_KEYS[Principal.ADMINISTRATOR]}
    host = await MigratingHost.create(scene.acme_test_server.http, headers, owner="shop")
    scene.values |= {"code": host.code, "migration": host.id, "migration_secret": host.secret}
    return host


async def given_proposal(scene: Scene) -> MigratingHost:
    host = await given_migration_command(scene)
    await host.submit(propose(DOMAIN), propose(DOMAIN, key="second"))
    return host


async def given_confirmed_migration(scene: Scene) -> None:
    host = await given_proposal(scene)
    await host.decide("confirm", keys=[DOMAIN, "second"])
    await host.order(DOMAIN)


async def given_install_code(scene: Scene) -> None:
    code, _ = await scene.services.hosts.enrollment.create_enrollment_code(
        scene.certificate, InstallCommandCreator(actor="API key")
    )
    scene.values["code"] = code.text
    scene.values["command"] = code.host_id


async def given_invited_user(scene: Scene) -> None:
    invitation = await Caller(scene).json("POST", "/users", {"name": "newcomer"}, status=201)
    scene.values["user"] = invitation["user"]["id"]


async def given_invited_administrator(scene: Scene) -> None:
    invitation = await Caller(scene).json("POST", "/users", {"name": "deputy", "role": "administrator"}, status=201)
    scene.values["user"] = invitation["user"]["id"]


async def given_offboarded_user(scene: Scene) -> None:
    await scene.services.access.offboarding.users.offboard("leaver", "API key")


async def given_backup_job(scene):
    async with track_backup_outcome(scene.harness.storage, "certificates", scene.services.clock.now(), 86400):
        pass


async def given_restore(scene: Scene) -> None:
    await scene.services.access.restore_reviews.record_rollback(
        [token.id for token in scene.services.access.tokens.list_tokens()], []
    )


async def given_node_invitation(scene: Scene) -> None:
    scene.values["invitation"] = "1" * 32
    await scene.services.access.invitations.create_invitation(scene.values["invitation"], "sealed", node="127.0.0.3")


async def given_discovered_certificate(scene: Scene) -> None:
    discovered = make_certificate(DOMAIN, DOMAIN, by="Another CA")
    report = DiscoveryReport(
        by="scanner", found=(DiscoveryReportItem(certificate=pem(discovered), place=f"{HOST}:443"),)
    )
    await scene.services.features.discovery.record_submission("shop", report, reporter=scene.plain_token.id)
    scene.values["discovered"] = str(extract_discovery_fields(discovered)["certificate"])


async def given_due_endpoint(scene: Scene) -> None:
    """Add an endpoint of an agent, so that no request makes the server connect."""
    endpoint = MonitoredEndpoint(owner="shop", host=DOMAIN, port=8443, agent=HOST)
    await scene.services.features.endpoints.store.save("shop", [endpoint])
    scene.values["endpoint"] = endpoint.id


async def given_name_on_lan(scene: Scene) -> None:
    """Let every name resolve to a LAN address. Without a verified port, no request makes the server connect."""
    configure_common(scene.services, admin_lan_endpoints=True)
    scene.services.features.endpoints.checker._prober.resolve = mock.AsyncMock(return_value={ip_address(LAN_ADDRESS)})


async def given_endpoint(scene: Scene) -> None:
    await given_due_endpoint(scene)
    (endpoint,) = scene.services.features.endpoints.registry.endpoints.records()
    await scene.services.features.endpoints.recorder.record(endpoint, EndpointProbeReport(error="DNS is down"))


async def given_audit_entry(scene: Scene) -> None:
    async with audited(scene):
        key = scene.certificate.key
        plant_entry(
            scene.services.audit, action="certificate.renew", owner="shop", actor="API key", status=200, object=key
        )
        await trio.testing.wait_all_tasks_blocked()


async def given_approval_request(scene: Scene) -> None:
    """`blog` has requested a certificate for a name that `shop` protects. The request waits for approval."""
    form = {"issuer": "test", "domain": PROTECTED_DOMAIN, "purpose": "checkout"}
    await scene.send(Principal.OTHER_MEMBER, "POST", "/ui/certificate-request", "form", form)
    (request,) = scene.services.features.approvals.list_requests()
    scene.values["approval"] = request.id


async def given_operation(scene: Scene) -> None:
    selection = OperationParams(owners=("shop",))
    scene.values["operation"] = (
        await scene.services.features.bulk.operations.start_operation(BulkOperationKind.RENEW, selection, "API key")
    ).id


async def given_receiver(scene: Scene) -> None:
    receiver = StoredReceiver(name="pager", to="json://127.0.0.1:1")
    await scene.services.monitoring.receivers.save_receiver("pager", lambda _: receiver)


async def given_paused_receiver(scene: Scene) -> None:
    receiver = StoredReceiver(name="pager", to="json://127.0.0.1:1", paused=True)
    await scene.services.monitoring.receivers.save_receiver("pager", lambda _: receiver)


STORED_ISSUER = {"ca_dir_url": "https://stored.test/dir"}
STORED_DNS_CREDENTIALS = {
    "provider": "rfc2136",
    "zones": ("stored.example",),
    "fields": {"RFC2136_NAMESERVER": "127.0.0.1:1", "RFC2136_TSIG_KEY": "key", "RFC2136_TSIG_SECRET": "c2VjcmV0"},
}


async def given_stored_issuer(scene: Scene) -> None:
    await scene.services.issuer_settings.actions.save_issuer("stored", IssuerParams(**STORED_ISSUER))


async def given_successor_issuer(scene: Scene) -> None:
    await scene.services.access.identities.record_config()
    await scene.services.access.identities.prepare_creation(ObjectKind.ISSUER, "test")


async def given_default_issuer(scene: Scene) -> None:
    await scene.services.issuer_settings.actions.set_default_issuer("test", is_default=True)


async def given_stored_dns_credentials(scene: Scene) -> None:
    await scene.services.issuer_settings.actions.save_dns_credentials(
        "stored", DnsCredentialsParams(**STORED_DNS_CREDENTIALS)
    )


async def given_paused_operation(scene: Scene) -> None:
    await given_operation(scene)
    await scene.send(Principal.ADMINISTRATOR, "POST", f"/api/v1/operations/{scene.values['operation']}/pause", "", None)


async def given_pending_account(scene: Scene) -> None:
    response, _ = await scene.acme_test_server.client().post("new-account", {}, kid="")
    scene.values["pending_account"] = response.headers["Location"].rpartition("/")[2]


async def given_acme_accounts(scene: Scene) -> None:
    await scene.acme_client(Principal.OTHER_ACME_ACCOUNT)
    client = await scene.acme_client(Principal.ACME_ACCOUNT)
    scene.values["account"] = client.account.rpartition("/")[2]


async def given_acme_order(scene: Scene) -> None:
    await given_acme_accounts(scene)
    response, _ = await (await scene.acme_client(Principal.ACME_ACCOUNT)).order(ACME_DOMAIN)
    scene.values |= {"order": response.headers["Location"].rpartition("/")[2], "csr": csr_for(ACME_DOMAIN)}


async def given_acme_certificate(scene: Scene) -> None:
    await given_acme_accounts(scene)
    order, chain = await (await scene.acme_client(Principal.ACME_ACCOUNT)).certificate(ACME_DOMAIN)
    scene.values |= {
        "order": order["finalize"].split("/")[-2],
        "der": der(chain),
        "ari_id": compute_ari_certificate_id(chain),
    }


async def given_key_change(scene: Scene) -> None:
    """The inner request with which the account of `shop` changes its key."""
    await given_acme_accounts(scene)
    client = await scene.acme_client(Principal.ACME_ACCOUNT)
    scene.values |= key_change(client, scene.acme_test_server.client().key)


async def given_heir(scene: Scene) -> None:
    """An owner without limits, and no host that would keep the certificate from being transferred to it."""
    await scene.services.access.tokens.create_token(TokenParams(username="heir", scope=FULL_ACCESS_SCOPES))
    await given_no_host(scene)
