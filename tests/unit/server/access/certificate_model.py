"""The part of the credential model in which certificates are deleted, recreated, renamed, transferred and restored.

There are few IDs, so most certificates have predecessors. The owners have no team, and no other part uses them.
"""

from __future__ import annotations

import copy
import itertools

import attrs

from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.server.services.access.install_commands import InstallCommandCreator

ISSUER = "test"
OWNERS = ("news", "wiki")
IDS = (("news", "www"), ("news", "api"), ("wiki", "www"))
ZONES = ("blog.example", "checkout.example")
MAX_HOSTS = 3


@attrs.define(eq=False)
class ModelCertificate:
    id: tuple[str, str]
    zone: str
    serials: list[str]  # of the valid versions, oldest first
    uid: str | None
    san: str = ""
    deletion_id: str = ""

    @property
    def key(self):
        return "/".join(self.id)

    @property
    def names(self):
        return {f"www.{self.zone}", self.san} - {""}

    @property
    def request(self):
        return {"name": self.id[1], "issuer": ISSUER, "domain": f"www.{self.zone}", "san": self.san}


@attrs.define(eq=False)
class ModelBinding:
    """A host's token, with its certificate's last ID, and the names at the enrollment. A transfer ends the binding."""

    token_id: str
    bearer: str
    certificate: ModelCertificate | None
    id: tuple[str, str]
    names: set[str]


class CertificateModel:
    """Each change is made with a token that sees only the certificate's owner and zone."""

    def __init__(self, site, rng):
        self.site = site
        self.rng = rng
        self.tokens = {}
        self.current = {}
        self.deleted = []
        self.bindings = []
        self.serials_by_zone = {zone: set() for zone in ZONES}

    async def prepare(self):
        for owner, zone in itertools.product(OWNERS, ZONES):
            scope = ["create", "read", "update", "delete"]
            body = {"username": owner, "scope": scope, "domains": [f"*.{zone}"], "issuers": [ISSUER], "duration": "90d"}
            self.tokens[owner, zone] = await self.site.administer("POST", "/token", body)

    @property
    def token_ids(self):
        return {token["id"] for token in self.tokens.values()} | {binding.token_id for binding in self.bindings}

    def back_up(self):
        return copy.deepcopy((self.current, self.deleted, self.bindings))

    def restore(self, backup):
        self.current, self.deleted, self.bindings = backup

    async def take_step(self):
        id = self.rng.choice(IDS)
        subject = self.current.get(id, id)
        if id in self.current:
            steps = [self.delete] * 4 + [self.move] * 2 + [self.edit, self.renew, self.revoke, self.revoke_earlier]
            steps += [self.enroll_host, self.grant_installation] * (len(self.bindings) < MAX_HOSTS)
        else:
            steps = [self.create] * 2 + [self.restore_deleted] * any(old.id[0] == id[0] for old in self.deleted)
        step = self.rng.choice(steps)
        print(" ", step.__name__, subject)  # noqa: T201 shown after a failure
        revocations = self.site.api.harness.ca.revoked
        count = len(revocations)
        expected_serials = await step(subject) or ()
        revoked_serials = {parse_leaf_certificate(pem).serial for pem, _ in revocations[count:]}
        assert revoked_serials == set(expected_serials), "the revoked versions"

    async def send(self, certificate, method, path, body=None):
        headers = {"Authorization": f"Bearer {self.tokens[certificate.id[0], certificate.zone]['token']}"}
        response = await self.site.api.client.open(f"/api/v1{path}", method=method, json=body, headers=headers)
        assert response.status_code < 300, await response.get_data()
        return await response.get_json()

    def add_version(self, certificate, record):
        certificate.serials.append(record["serial"])
        self.serials_by_zone[certificate.zone].add(record["serial"])

    def take_id(self, certificate, id):
        certificate.id = id
        self.current[id] = certificate
        for binding in self.bindings:
            if binding.certificate is certificate and id[0] != binding.id[0]:
                binding.certificate = None
            elif binding.certificate is certificate:
                binding.id = id
            elif binding.certificate and binding.id == id and certificate.names <= binding.names:
                binding.certificate = certificate

    # --- steps, which return the serial numbers that they must revoke

    async def create(self, id):
        certificate = ModelCertificate(id, self.rng.choice(ZONES), [], None)
        record = await self.send(certificate, "POST", "/certificate", certificate.request)
        certificate.uid = record.get("uid")
        self.add_version(certificate, record)
        self.take_id(certificate, id)

    async def edit(self, certificate):
        certificate.san = "" if certificate.san else f"more.{certificate.zone}"
        self.add_version(certificate, await self.send(certificate, "PUT", "/certificate", certificate.request))

    async def renew(self, certificate):
        record = await self.send(certificate, "POST", "/certificate/renew", {"name": certificate.id[1]})
        self.add_version(certificate, record)

    async def delete(self, certificate):
        await self.send(certificate, "DELETE", f"/certificate/{certificate.id[1]}")
        listed = await self.send(certificate, "GET", "/certificates/deleted")
        known_ids = {old.deletion_id for old in self.deleted}
        [certificate.deletion_id] = {entry["deletion_id"] for entry in listed if entry["restorable"]} - known_ids
        self.deleted.append(self.current.pop(certificate.id))

    async def restore_deleted(self, id):
        certificate = self.rng.choice([old for old in self.deleted if old.id[0] == id[0]])
        body = {"name": certificate.id[1], "deletion_id": certificate.deletion_id, "new_name": id[1]}
        await self.send(certificate, "POST", "/certificate/restore", body)
        self.deleted.remove(certificate)
        self.take_id(certificate, id)

    async def move(self, certificate):
        """Rename or transfer a certificate."""
        free_ids = [id for id in IDS if id not in self.current]
        if free_ids:
            id = self.rng.choice(free_ids)
            await self.site.administer("POST", "/certificate/rename", {"id": certificate.key, "new_id": "/".join(id)})
            self.take_id(self.current.pop(certificate.id), id)

    async def revoke(self, certificate):
        await self.send(certificate, "DELETE", f"/certificate/{certificate.id[1]}?revoke=true")
        return self.current.pop(certificate.id).serials

    async def revoke_earlier(self, certificate):
        await self.send(certificate, "POST", "/certificate/revoke-earlier", {"name": certificate.id[1]})
        earlier_serials = certificate.serials[:-1]
        del certificate.serials[:-1]
        return earlier_serials

    async def enroll_host(self, certificate):
        api = self.site.api
        code, _ = await api.services.hosts.enrollment.create_enrollment_code(
            api.harness.state.certificates.get(certificate.key), InstallCommandCreator(actor="API key")
        )
        body = {"code": code.text, "host": f"host{len(self.bindings)}"}
        response = await api.client.post("/api/v1/invitation/host", json=body)
        bearer = (await response.get_json())["token"]
        token_id = api.services.access.tokens.authenticate(bearer).id
        self.bindings.append(ModelBinding(token_id, bearer, certificate, certificate.id, certificate.names))

    async def grant_installation(self, certificate):
        body = {
            "username": certificate.id[0],
            "scope": ["create", "read", "update", "delete"],
            "installs": [certificate.id[1]],
            "domains": self.rng.choice([[], ["host.example"]]),
            "duration": "90d",
        }
        token = await self.site.administer("POST", "/token", body)
        self.bindings.append(ModelBinding(token["id"], token["token"], certificate, certificate.id, certificate.names))

    # --- checks

    async def check(self):
        await self.check_history()
        for binding in self.bindings:
            headers = {"Authorization": f"Bearer {binding.bearer}"}
            for id in (id for id in IDS if id[0] == binding.id[0]):
                is_allowed = id in self.current and self.current[id] is binding.certificate
                response = await self.site.api.client.get(f"/api/v1/certificate/{id[1]}", headers=headers)
                assert response.status_code == (200 if is_allowed else 404), f"{id} for {binding}"
                if is_allowed:
                    response = await self.site.api.client.delete(f"/api/v1/certificate/{id[1]}", headers=headers)
                    assert response.status_code == 403, f"the deletion of {id} by {binding}"

    async def check_history(self):
        for certificate in self.current.values():
            path = f"/certificate/metadata?name={certificate.id[1]}&versions=true"
            [record] = await self.send(certificate, "GET", path)
            assert record.get("uid") == certificate.uid
            valid_serials = {version["serial"] for version in record["versions"] if version["valid"]}
            assert valid_serials == set(certificate.serials), f"the versions of {certificate}"
        if self.current:
            certificate = self.rng.choice(list(self.current.values()))
            [other_zone] = set(ZONES) - {certificate.zone}
            entries = str(await self.send(certificate, "GET", "/audit"))
            disclosed = [text for text in (other_zone, *self.serials_by_zone[other_zone]) if text in entries]
            assert not disclosed, f"the audit log for {certificate}"
