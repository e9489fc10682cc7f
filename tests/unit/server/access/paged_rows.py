"""Adds and removes one row of each paged list. A function that adds a row returns a text that identifies the row."""

from __future__ import annotations

from contextlib import suppress

from acme_manager.common.errors import ApprovalPending
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Scope, Token, hash_secret
from acme_manager.domain.bulk_operations.operation import BulkOperationKind
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.discovery.discovered import DiscoveryReport, DiscoveryReportItem
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.imports.requests import CsrParams
from acme_manager.domain.request_bodies import OperationParams
from acme_manager.server.services.access.approval_requests import sending_approval_requests
from acme_manager.server.services.access.install_commands import InstallCommandCreator
from acme_manager.server.services.hosts.access.enrollment import EnrollingHost
from acme_manager.server.services.monitoring.notifications.stored_receiver import StoredReceiver
from tests.unit.domain.discovery.samples import make_certificate, pem
from tests.unit.server.access.harness import (
    DOMAIN,
    HOST,
    STORED_DNS_CREDENTIALS,
    STORED_ISSUER,
    Scene,
    given_proposal,
    given_restore,
)
from tests.unit.server.access.principals import Principal
from tests.unit.server.services.harness import certificate_params
from tests.unit.server.services.monitoring.catalogue.harness import certificate


async def send(
    scene: Scene, method: str, path: str, body: object = None, principal: Principal = Principal.ADMINISTRATOR
) -> None:
    reply = await scene.send(principal, method, f"/api/v1/{path}", "json", body)
    assert reply.status < 300, reply.text


async def add_team(scene: Scene, name: str) -> str:
    await scene.services.access.teams.save_team(name, Team())
    return name


async def remove_team(scene: Scene, name: str) -> None:
    await send(scene, "DELETE", f"team/{name}")


async def add_token(scene: Scene, name: str) -> str:
    scene.harness.state.tokens.put(
        name, Token(id=name, token_hash=hash_secret(name), username="shop", scope=(Scope.READ,))
    )
    return name


async def remove_token(scene: Scene, token_id: str) -> None:
    scene.harness.state.tokens.remove(token_id)


async def add_restored_token(scene: Scene, name: str) -> str:
    await add_token(scene, name)
    await given_restore(scene)
    return name


async def add_certificate(scene: Scene, name: str) -> str:
    age = 1 + int(name[-1]) % 3  # many rows share an expiry time
    scene.harness.state.publish_certificate(certificate(f"{name}.shop.example", "shop", issuer="test", age=age))
    return name


async def add_expired_certificate(scene: Scene, name: str) -> str:
    age = 91 + int(name[-1]) % 3
    scene.harness.state.publish_certificate(certificate(f"{name}.shop.example", "shop", issuer="test", age=age))
    return name


async def remove_certificate(scene: Scene, name: str) -> None:
    scene.harness.state.certificates.remove(f"shop/test/{name}.shop.example")


async def add_order(scene: Scene, name: str) -> str:
    await scene.services.certificates.actions.request(
        scene.plain_token, certificate_params(domain=f"{name}.shop.example")
    )
    return name


async def add_deleted(scene: Scene, name: str) -> str:
    await add_order(scene, name)
    await send(scene, "DELETE", f"certificate/test/{name}.shop.example?owner=shop")
    return name


async def add_csr(scene: Scene, name: str) -> str:
    await scene.services.features.imports.csrs.get_or_create(scene.plain_token, CsrParams(name=name, domain=DOMAIN))
    return name


async def add_host(scene: Scene, name: str) -> str:
    installed = InstalledCertificate(issuer="test", domain=DOMAIN, fingerprint=scene.certificate.fingerprint)
    scene.services.hosts.reports.accept_report("shop", AgentHostReport(host=name, certificates=(installed,)))
    return name


async def remove_host(scene: Scene, name: str) -> None:
    scene.harness.cluster.remove(f"report/shop/{name}")


async def add_installed_certificate(scene: Scene, name: str) -> str:
    await add_certificate(scene, name)
    installed = tuple(
        InstalledCertificate(issuer="test", domain=record.domain, fingerprint=record.fingerprint)
        for record in scene.harness.state.certificates.records()
    )
    report = AgentHostReport(host=HOST, certificates=installed)
    scene.services.hosts.reports.accept_report("shop", report, sender=scene.values["host_token"])
    return name


async def add_migration(scene: Scene, _name: str) -> str:
    return (await given_proposal(scene)).id


async def add_enrollment(scene: Scene, _name: str) -> str:
    code, _ = await scene.services.hosts.enrollment.create_enrollment_code(
        scene.certificate, InstallCommandCreator(actor="API key")
    )
    return code.host_id


async def add_unreported_host(scene: Scene, name: str) -> str:
    invitation = await scene.services.access.invitations.get_invitation(await add_enrollment(scene, name))
    token, _ = await scene.services.hosts.enrollment.enroll_host(invitation, EnrollingHost(name), by="the test")
    return token.id


async def add_offboarded_user(scene: Scene, name: str) -> str:
    await scene.services.access.offboarding.users.offboard(name, "API key")
    return name


async def add_receiver(scene: Scene, name: str) -> str:
    await scene.services.monitoring.receivers.save_receiver(
        name, lambda _: StoredReceiver(name=name, to="json://127.0.0.1:1")
    )
    return name


async def add_operation(scene: Scene, _name: str) -> str:
    selection = OperationParams(owners=("shop",))
    operation = await scene.services.features.bulk.operations.start_operation(
        BulkOperationKind.RENEW, selection, "API key"
    )
    await send(scene, "POST", f"operations/{operation.id}/abort")
    return f'"id":"{operation.id}"'


async def _protect_names(scene: Scene) -> None:
    if "bank" not in scene.services.access.teams.list_teams():
        await scene.services.access.teams.save_team("bank", Team(protected_names=("*.bank.example",)))


async def add_approval_request(scene: Scene, name: str) -> str:
    await _protect_names(scene)
    requested = Certificate(owner="shop", issuer="test", domain=f"{name}.bank.example")
    with suppress(ApprovalPending):
        async with sending_approval_requests():
            scene.services.features.approvals.require_approval(requested, requester=scene.plain_token)
    return name


async def add_queued_request(scene: Scene, name: str) -> str:
    await _protect_names(scene)
    body = {"issuer": "test", "domain": f"{name}.bank.example"}
    await send(scene, "POST", "certificate?queue=true", body, Principal.PLAIN_TOKEN)
    return name


async def add_endpoint(scene: Scene, name: str) -> str:
    await scene.services.features.endpoints.store.save(
        "shop", [MonitoredEndpoint(owner="shop", host=name, port=443, agent=HOST)]
    )
    return name


async def add_discovered_certificate(scene: Scene, name: str) -> str:
    discovered = make_certificate(f"{name}.example", f"{name}.example", by="Another CA")
    item = DiscoveryReportItem(certificate=pem(discovered), place=f"{name}:443")
    report = DiscoveryReport(by=name, found=(item,))
    await scene.services.features.discovery.record_submission("shop", report, reporter=scene.plain_token.id)
    return name


async def add_acme_account(scene: Scene, name: str) -> str:
    client = scene.acme_test_server.client()
    await client.register(await scene._eab(Principal.ACME_ACCOUNT))
    await client.certificate(f"{name}.shop.example")
    return client.account.rpartition("/")[2]


async def add_issuer(scene: Scene, name: str) -> str:
    await send(scene, "PUT", f"issuers/{name}", STORED_ISSUER)
    return name


async def remove_issuer(scene: Scene, name: str) -> None:
    await send(scene, "DELETE", f"issuers/{name}")


async def add_dns_credentials(scene: Scene, name: str) -> str:
    await send(scene, "PUT", f"dns/credentials/{name}", STORED_DNS_CREDENTIALS)
    return name


async def remove_dns_credentials(scene: Scene, name: str) -> None:
    await send(scene, "DELETE", f"dns/credentials/{name}")
