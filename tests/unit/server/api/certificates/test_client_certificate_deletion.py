"""Deleting a private CA's client certificate ends its access, as the CA's own list of revocations shows."""

from __future__ import annotations

import random
from contextlib import asynccontextmanager

import attrs
import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID
from msgspec.structs import replace

from acme_manager.common.errors import IssuerUnavailable
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.issued import list_current_and_previous_serials
from tests.fakes.ca import MemoryCa
from tests.unit.admin_cli.declarative.site import open_site
from tests.unit.server.services.certificates.helpers import csr_for, use_as_private_client_ca
from tests.unit.server.services.features.imports.buyer import Buyer, open_buyer

CLIENT = [ExtendedKeyUsageOID.CLIENT_AUTH]
SERVER = [ExtendedKeyUsageOID.SERVER_AUTH]
ANNA = {"name": "anna", "issuer": "test", "domain": "anna.example.com"}
ALERT = "Deleted client certificates still grant access"


@asynccontextmanager
async def open_owner(**options):
    async with open_buyer(**options) as owner:
        use_as_private_client_ca(owner.api.harness)
        yield owner


def list_valid(api):
    """Return the certificates that the CA has issued and not revoked."""
    ca = api.harness.ca
    return [issued.chain for issued in ca.issued.values() if not ca.has_revoked(issued.chain)]


async def find_alert(api):
    await api.services.certificates.deleted_clients.run_once()
    alerts = await Buyer(api, {}).admin.send("GET", "alerts")
    return next((alert for alert in alerts if alert["title"] == ALERT), None)


@pytest.mark.exhaustive
async def test_deletion_revokes_all_versions_and_restore_issues_a_new_version():
    async with open_owner() as owner:
        first = await owner.send("POST", "certificate", 201, **ANNA, labels="team=a", reuse_key=True)
        await owner.send("POST", "certificate/renew", name="anna")
        (preview,) = (await owner.send("POST", "impact", action="delete", certificates=["alice/anna"]))["impacts"]
        assert preview["revokes"]
        await owner.send("DELETE", "certificate/anna", 204)
        assert list_valid(owner.api) == []
        (deleted,) = await owner.send("GET", "certificates/deleted")
        assert (deleted["revoked"], deleted["restorable"], deleted["grants_access"]) == (True, True, False)
        assert deleted["deleted_by"].startswith("token")
        (archived,) = await owner.api.services.certificates.restoration.archive.find(
            CertificateId("alice", name="anna")
        )
        assert archived.stored.private_key == ""

        without_create = Buyer(owner.api, owner.api.token(Scope.READ, Scope.DELETE))
        await without_create.send("POST", "certificate/restore", 403, name="anna")
        restored = await owner.send("POST", "certificate/restore", name="anna")
        assert len(list_valid(owner.api)) == 1
        assert not owner.api.harness.ca.has_revoked(restored["cert"])
        assert restored["private_key"] not in {"", first["private_key"]}
        assert (restored["labels"], restored["uid"]) == ("team=a", first["uid"])
        assert await owner.send("GET", "certificates/deleted") == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("purposes", [CLIENT + SERVER, []])
async def test_certificate_with_further_purposes_is_revoked_or_reported(purposes):
    async with open_owner() as owner:
        owner.api.harness.ca.purposes = purposes
        await owner.send("POST", "certificate", 201, **ANNA)
        await owner.send("DELETE", "certificate/anna", 204)
        assert list_valid(owner.api) == []
        await owner.send("POST", "certificate/restore", name="anna")
        await owner.send("DELETE", "certificate/anna?revoke=false", 204)
        assert len(list_valid(owner.api)) == 1
        assert await find_alert(owner.api) is not None


@pytest.mark.exhaustive
@pytest.mark.parametrize(("purposes", "is_private"), [(SERVER, True), (CLIENT, False)])
async def test_other_certificates_stay_valid(purposes, is_private):
    async with open_owner() if is_private else open_buyer() as owner:
        owner.api.harness.ca.purposes = purposes
        await owner.send("POST", "certificate", 201, **ANNA)
        await owner.send("DELETE", "certificate/anna", 204)
        assert len(list_valid(owner.api)) == 1
        assert await find_alert(owner.api) is None


async def request_client_certificate_and_replace_it_for_a_server(owner):
    await owner.send("POST", "certificate", 201, **ANNA)
    owner.api.harness.ca.purposes = SERVER
    await owner.send("POST", "certificate/renew", name="anna")


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_revoked_already", [False, True])
async def test_deletion_revokes_while_an_earlier_version_can_log_in(is_revoked_already):
    async with open_owner() as owner:
        await request_client_certificate_and_replace_it_for_a_server(owner)
        if is_revoked_already:
            await owner.api.services.certificates.deletion.revoke_replaced_versions(CertificateId("alice", name="anna"))
        await owner.send("DELETE", "certificate/anna", 204)
        assert len(list_valid(owner.api)) == (1 if is_revoked_already else 0)
        assert await find_alert(owner.api) is None
        await owner.send("POST", "certificate/restore", name="anna")
        assert len(list_valid(owner.api)) == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("lists_earlier_versions", [True, False])
async def test_alert_and_its_command_include_an_earlier_version_that_can_log_in(lists_earlier_versions):
    async with open_site() as site:
        api = site.server.api
        use_as_private_client_ca(api.harness)
        owner = Buyer(api, api.token())
        await request_client_certificate_and_replace_it_for_a_server(owner)
        await owner.send("DELETE", "certificate/anna?revoke=false", 204)
        if not lists_earlier_versions:  # as 0.7.0 has archived the certificate
            archive = api.services.certificates.restoration.archive
            (archived,) = await archive.find(CertificateId("alice", name="anna"))
            await archive.save(replace(archived, stored=attrs.evolve(archived.stored, issued="")))
        assert await find_alert(api) is not None
        assert (await site.run("certificate", None, "revoke-deleted-clients", "--yes")).exit_code == 0
        assert list_valid(api) == []
        assert await find_alert(api) is None


@pytest.mark.exhaustive
async def test_failing_ca_prevents_the_deletion_and_the_restore(autojump_clock):
    failing_steps = {"revoke"}

    async def fail_step(step):
        if step in failing_steps:
            raise IssuerUnavailable("the CA is down")

    async with open_owner(ca=MemoryCa(fail_step)) as owner:
        await owner.send("POST", "certificate", 201, **ANNA)
        await owner.send("DELETE", "certificate/anna", 503)
        await owner.send("GET", "certificate/anna")
        failing_steps = {"order"}
        await owner.send("DELETE", "certificate/anna", 204)
        await owner.send("POST", "certificate/restore", 503, name="anna")
        await owner.send("GET", "certificate/anna", 404)
        failing_steps = set()
        await owner.send("POST", "certificate/restore", name="anna")


@pytest.mark.exhaustive
async def test_restore_uses_the_csr_again_unless_its_key_is_compromised():
    async with open_owner() as owner:
        first = await owner.send("POST", "certificate", 201, **ANNA, csr=csr_for(ANNA["domain"]))
        await owner.send("DELETE", "certificate/anna", 204)
        assert (await owner.send("POST", "certificate/restore", name="anna"))["csr"] == first["csr"]
        await owner.send("DELETE", "certificate/anna?reason=keyCompromise", 204)
        await owner.send("POST", "certificate/restore", 400, name="anna")
        assert list_valid(owner.api) == []


@pytest.mark.exhaustive
async def test_alert_lists_earlier_deletions_until_its_command_has_revoked_them():
    async with open_site() as site:
        api = site.server.api
        use_as_private_client_ca(api.harness)
        owner = Buyer(api, api.token())
        for _ in range(2):  # the second certificate takes the ID of the first
            await owner.send("POST", "certificate", 201, **ANNA)
            await owner.send("POST", "certificate/renew", name="anna")
            result = await site.run("certificate", None, "delete", "alice/anna", "--no-revoke", "--yes")
            assert result.exit_code == 0, result.stderr
        current = await owner.send("POST", "certificate", 201, **ANNA)
        assert len(list_valid(api)) == 5
        alert = await find_alert(api)
        assert "alice/anna" in alert["detail"]
        assert "acme-manager certificate revoke-deleted-clients" in str(alert)

        preview = await site.run("certificate", None, "revoke-deleted-clients", "--dry-run")
        assert preview.stdout.count("alice/anna") == 2
        assert len(list_valid(api)) == 5
        assert (await site.run("certificate", None, "revoke-deleted-clients", "--yes")).exit_code == 0
        (valid,) = list_valid(api)
        assert valid.startswith(current["cert"])
        assert await api.services.certificates.deleted_clients.list_working() == []  # before the leader's next run
        assert await find_alert(api) is None


@pytest.mark.exhaustive
async def test_cli_and_apply_announce_the_revocation():
    declaration = "version: 1\ncertificates:\n- {owner: web, name: %s, issuer: test, domain: a.example}\n"
    async with open_site() as site:
        api = site.server.api
        use_as_private_client_ca(api.harness)
        await site.apply(declaration % "first")
        changes = await site.apply(declaration % "second", "--prune")
        assert changes["web/first"]["note"] == "is revoked, as a client certificate"
        assert len(list_valid(api)) == 1
        preview = await site.run("certificate", None, "delete", "web/second", "--dry-run")
        assert preview.stdout.startswith("Would revoke and delete")
        deletion = await site.run("certificate", None, "delete", "web/second", "--yes")
        assert deletion.stdout.startswith("Revoked and deleted")
        assert list_valid(api) == []
        assert "a new version was issued" in (await site.run("certificate", None, "restore", "web/second")).stderr


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(1, 5))])
async def test_every_valid_certificate_exists_or_is_in_the_alert(seed):
    choices = random.Random(seed)
    async with open_owner() as owner, owner.api.services.certificates.deleted_clients.leadership_term():
        api = owner.api
        for number in range(30):
            names = [record.name for record in api.harness.state.certificates.records()]
            deleted = await owner.send("GET", "certificates/deleted")
            action = choices.choice(["request", "renew", "delete", "keep", "keep", "restore", "revoke"])
            if action == "request" and "anna" not in names:
                await owner.admin.send("POST", "certificate?owner=alice", 201, **ANNA)
            elif action == "renew" and names:
                await owner.admin.send("POST", "certificate/renew?owner=alice", name=choices.choice(names))
            elif action in {"delete", "keep"} and names:
                query = "?revoke=false" if action == "keep" else ""
                await owner.send("DELETE", f"certificate/{choices.choice(names)}{query}", 204)
            elif action in {"restore", "revoke"} and deleted:
                entry = choices.choice(deleted)
                body = {"name": entry["certificate"]["name"], "deletion_id": entry["deletion_id"]}
                if action == "revoke" and entry["grants_access"]:
                    await owner.send("POST", "certificate/revoke-deleted", 204, **body)
                elif action == "restore" and entry["restorable"]:
                    new_name = f"restored-{number}" if entry["id_taken"] else ""
                    await owner.admin.send("POST", "certificate/restore?owner=alice", **body, new_name=new_name)

            records = api.harness.state.certificates.records()
            in_use = {serial for record in records for serial in list_current_and_previous_serials(record)}
            valid = {f"{x509.load_pem_x509_certificate(pem.encode()).serial_number:x}" for pem in list_valid(api)}
            await api.services.certificates.deleted_clients.run_once()
            assert bool(await api.services.certificates.deleted_clients.list_working()) == bool(valid - in_use)
            assert {record.serial_number for record in records} <= valid
            assert len({record.uid for record in records}) == len(records)
