"""The global search after random changes, compared with a model that knows only the requests and their responses."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping

import attrs
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from acme_manager.domain.access.token import Scope
from tests.unit.domain.discovery.samples import make_certificate, pem
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.api.search.helpers import call, issue, renew, search

pytestmark = pytest.mark.exhaustive

OWNERS = ("alice", "bob")
DOMAINS = ("www.shop.example", "*.shop.example", "*.blog.example")
WILDCARD_BY_NAME = {
    "x.shop.example": "*.shop.example",
    "https://X.blog.example/a": "*.blog.example",
    "y.x.shop.example": "",
}
NOTATIONS: tuple[Callable[[x509.Certificate], str], ...] = (
    lambda leaf: f"serial={leaf.serial_number:040X}",
    lambda leaf: str(leaf.serial_number),
    lambda leaf: leaf.serial_number.to_bytes(21).hex(":"),
    lambda leaf: leaf.fingerprint(hashes.SHA256()).hex(" ").upper(),
    lambda leaf: "\u200e" + leaf.fingerprint(hashes.SHA1()).hex(" "),
    lambda leaf: "Cert Hash(sha1): " + leaf.fingerprint(hashes.SHA1()).hex(),
)


@attrs.define(eq=False)
class Version:
    owner: str
    domain: str
    leaf: x509.Certificate
    state: str  # current, replaced, archived, revoked or discovered
    hosts: list[str] = attrs.field(factory=list)
    identity: object = attrs.field(factory=object)  # shared by the versions of one certificate


@attrs.frozen
class Caller:
    headers: Mapping[str, str]
    owners: tuple[str, ...]
    zone: str = ""
    may_read: bool = True

    def sees(self, version: Version) -> bool:
        return version.owner in self.owners and version.domain.endswith(self.zone)


@attrs.define
class Model:
    api: Api
    rng: random.Random
    versions: list[Version] = attrs.field(factory=list)

    def select(self, owner: str, domain: str, *states: str) -> list[Version]:
        return [
            version
            for version in self.versions
            if (version.owner, version.domain) == (owner, domain) and version.state in states
        ]

    async def change(self, step: int) -> None:
        owner = self.rng.choice(OWNERS)
        domain = self.rng.choice(DOMAINS)
        current = self.select(owner, domain, "current")
        archived = self.select(owner, domain, "archived")
        if step % 10 == 9:
            name = f"printer{step}.floor.{self.rng.choice(('shop', 'blog'))}.example"
            leaf = make_certificate(name, serial=self.rng.getrandbits(150))
            await self.discover(Version(owner, name, leaf, "discovered", [f"{name}:443"]))
        elif current:
            await self.change_existing(current[0], f"host{step:03}")
        elif archived and self.rng.random() < 0.5:
            await issue(self.api, domain, owner, "certificate/restore")
            archived[-1].state = "current"
        else:
            self.versions.append(Version(owner, domain, await issue(self.api, domain, owner), "current"))

    async def discover(self, version: Version) -> None:
        body = {"by": "scan", "found": [{"certificate": pem(version.leaf), "place": version.hosts[0]}]}
        await call(self.api, "POST", "discovery", self.api.token(username=version.owner), json=body)
        self.versions.append(version)

    async def change_existing(self, current: Version, host: str) -> None:
        path = f"certificate/test/{current.domain}?owner={current.owner}"
        match self.rng.choice(("renew", "renew", "delete", "delete", "revoke", "install", "install")):
            case "renew":
                leaf = await renew(self.api, current.domain, current.owner)
                current.state = "replaced"
                self.versions.append(Version(current.owner, current.domain, leaf, "current", identity=current.identity))
            case "delete":
                await call(self.api, "DELETE", path)
                current.state = "archived"
            case "revoke":
                await call(self.api, "DELETE", f"{path}&revoke=true")
                for version in self.versions:
                    if version.identity is current.identity:
                        version.state = "revoked"
            case "install":
                installed = {
                    "issuer": "test",
                    "domain": current.domain,
                    "fingerprint": "f",
                    "serial": f"{current.leaf.serial_number:x}",
                }
                report = {"host": host, "version": "1", "certificates": [installed]}
                await call(self.api, "POST", "certificate/report", self.api.token(username=current.owner), json=report)
                current.hosts.append(host)

    def predict_kind(self, version: Version, caller: Caller) -> str | None:
        if not caller.sees(version) or version.state == "revoked":
            return None
        if version.state in {"current", "discovered"}:
            return version.state
        if version.state == "archived" and caller.may_read:
            return "deleted"
        if any(other.identity is version.identity and other.state == "current" for other in self.versions):
            return "earlier"
        return "deleted" if caller.may_read else None

    async def check_identifier(self, version: Version, caller: Caller) -> None:
        text = self.rng.choice(NOTATIONS)(version.leaf)
        response = await search(self.api, text, caller.headers)
        assert response["complete"], response
        assert caller.sees(version) or not (response["results"] or response["totals"])
        found = [
            (result["kind"], int(result["serial"], 16), result["hosts"])
            for result in response["results"]
            if result["kind"] not in {"host", "audit", "revoked"}
        ]
        kind = self.predict_kind(version, caller)
        assert found == ([(kind, version.leaf.serial_number, version.hosts)] if kind else []), (text, version, caller)

    async def check_names(self, caller: Caller) -> None:
        name = self.rng.choice(list(WILDCARD_BY_NAME))
        for text, domain, kind, state in (
            (name, WILDCARD_BY_NAME[name], "wildcard", "current"),
            ("www.shop", "www.shop.example", "deleted", "archived" if caller.may_read else ""),
        ):
            results = (await search(self.api, text, caller.headers))["results"]
            found = [int(result["serial"], 16) for result in results if result["kind"] == kind and result["serial"]]
            expected = [version for owner in OWNERS for version in self.select(owner, domain, state)]
            assert sorted(found) == sorted(version.leaf.serial_number for version in expected if caller.sees(version))
            assert {result["id"].partition("/")[0] for result in results} <= set(caller.owners)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 12))])
async def test_search_agrees_with_the_model(seed: int, autojump_clock: object) -> None:
    rng = random.Random(seed)
    async with open_api() as api:
        callers = [
            Caller(ADMIN, OWNERS),
            Caller(api.token(username="bob"), ("bob",)),
            Caller(api.token(Scope.READ, domains=("*.shop.example",), limits_reading=True), ("alice",), "shop.example"),
            Caller(api.token(Scope.CREATE), ("alice",), may_read=False),
        ]
        model = Model(api, rng)
        for step in range(40):
            await model.change(step)
            if rng.random() < 0.5:
                await model.check_identifier(rng.choice(model.versions), rng.choice(callers))
                await model.check_names(rng.choice(callers))
        for version in model.versions:
            for caller in callers:
                await model.check_identifier(version, caller)
