"""Demos for screenshots: a small installation, and a cluster with an outage, a failure and a bulk operation."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import yaml

from acme_manager import __version__
from acme_manager.common.portable.object_ids import DEFAULT_OWNER
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.keys import hash_pem_text
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from tests.browser.environment import Stage, open_stage
from tests.fakes.secrets import DAY, pem, secret
from tests.integration.site import eventually
from tests.support.cluster import Cluster, open_cluster
from tests.support.faults import Delay, fault_proxy
from tests.support.node import AS_ADMINISTRATOR, Node
from tests.support.servers.mailbox import SECRET, mailbox
from tests.support.servers.pebble import pebble

SHOP = {"owner": "web", "issuer": "public", "domain": "www.example.test"}
_CERTIFICATES = "/api/v1/certificate"
_FLEET = 3  # additional certificates that a bulk operation replaces during the screenshots
_SMALL_HOSTS = 2
_SMALL_DAYS_LEFT = {"www": 71, "shop": 48, "mail": 63, "docs": 39, "git": 84}
_BEHIND = ("shop", "api", "static")  # certificates that are outdated on a host
_OLD_ENDS = {"api.example.test": -12, "static.example.test": -1}  # days until these expire
_EVERYTHING = ["create", "read", "update", "delete"]

# Owner, issuer, name, days left, lifetime in days, labels.
_KEPT = (
    ("web", "public", "shop.example.test", 71, 90, "env=prod,team=web"),
    ("web", "public", "api.example.test", 48, 90, "env=prod,team=web"),
    ("web", "public", "static.example.test", 32, 90, "env=prod,team=web"),
    ("web", "public", "staging.example.test", 88, 90, "env=staging,team=web"),
    ("web", "short-lived", "edge-1.example.test", 5.8, 6, "env=prod,team=edge"),
    ("web", "short-lived", "edge-2.example.test", 4.4, 6, "env=prod,team=edge"),
    ("web", "public", "wiki.example.test", 44, 90, ""),
    ("mail", "public", "imap.example.test", 63, 90, "env=prod,team=mail"),
    ("mail", "public", "mx-1.example.test", 40, 90, "env=prod,team=mail"),
    ("mail", "public", "old.nowhere.example", 4, 90, "env=prod,team=mail"),  # no server has that zone
    ("db", "internal", "postgres.example.test", 301, 398, "env=prod,team=db"),
    ("db", "internal", "vault.example.test", 122, 398, "env=prod,team=db"),
    *(("db", "internal", f"db-{number}.example.test", 200, 398, "team=db") for number in range(1, _FLEET + 1)),
)
# The fields that the ACME server adds to its clients' certificates, by domain.
_OF_CLIENTS: Mapping[str, Mapping[str, str]] = {
    "wiki.example.test": {
        "name": "wiki.example.test-4b1f09ce27",
        "acme_account": "g2Gf5XcUuTbfxHZ3Ac4rdcPdQcRJLattAJZ2yBF85go",
        "acme_client": "Caddy/2.10.2",
    }
}


@asynccontextmanager
async def open_demo(folder: Path) -> AsyncIterator[Stage]:
    """Start the demo server, and wait until all of its data is visible."""
    async with (
        pebble(folder, always_valid=True, validity=6 * 86400) as short_lived,
        pebble(folder, always_valid=True, validity=398 * 86400) as internal,
        fault_proxy(internal.directory.removesuffix("/dir")) as to_internal,
    ):
        directories = {"short-lived": short_lived.directory, "internal": f"{to_internal.url}/dir"}
        async with open_stage(folder, prepare=partial(_prepare, directories, _KEPT)) as stage:
            await _live(stage)
            to_internal.plan(Delay(0), on="order-plz", times=2)
            to_internal.plan(Delay(25), on="order-plz", times=math.inf)
            await _replace_fleet(stage)
            yield stage


@asynccontextmanager
async def open_small_demo(folder: Path) -> AsyncIterator[Node]:
    """Start one node with five certificates and no problem, whose hosts report that they serve the certificates."""
    rows = [(DEFAULT_OWNER, "public", f"{name}.example.test", left, 90, "") for name, left in _SMALL_DAYS_LEFT.items()]
    async with mailbox() as receiver, open_cluster(folder, count=1, start=False) as cluster:
        await _prepare({}, rows, cluster)
        await cluster.start()
        node = await cluster.wait_for_leader()
        async with node.client(await node.new_token(DEFAULT_OWNER)) as client:
            certificates = (await client.get(f"{_CERTIFICATES}/metadata")).raise_for_status().json()
            for number in range(_SMALL_HOSTS):
                host = f"web-{number + 1}"
                own_certificates = certificates[number::_SMALL_HOSTS]
                installed = [_installed(host, certificate, old=False) for certificate in own_certificates]
                report = {"host": f"{host}.example.test", "version": __version__, "certificates": installed}
                (await client.post(f"{_CERTIFICATES}/report", json=report)).raise_for_status()
        async with node.anonymous(**AS_ADMINISTRATOR) as admin:
            webhook = {"type": "webhook", "url": receiver.hook, "signing_secret": SECRET}
            (await admin.put("/api/v1/receivers/on-call", json=webhook)).raise_for_status()
        yield node


async def _prepare(directories: Mapping[str, str], certificates, cluster: Cluster) -> None:
    for node in cluster.nodes:
        path = node.folder / "config.yml"
        config = yaml.safe_load(path.read_text())
        public, http = config["issuer"].pop("pebble"), config["issuer"].pop("web")
        config["issuer"] = {
            "public": {**public, "limits": "letsencrypt"},
            "public-http": http,
            **{name: {**public, "ca_dir_url": url} for name, url in directories.items()},
        }
        if "acme_server" in config:
            config["acme_server"] |= {"issuer": "public", "approval": True}
        key = {"hash": config["common"].pop("api_key_hash"), "purpose": "Anna, laptop"}
        config["common"]["api_keys"] = [key]
        config["common"]["rootpath_certificate"] = "certificates"  # the same file on every node
        config["common"]["rate_limit_enabled"] = True
        path.write_text(yaml.safe_dump(config))
    now = datetime.now(UTC)  # noqa: TID251 the nodes have no other clock either
    for owner, issuer, name, left, life, labels in certificates:
        fields: dict[str, Any] = {
            "owner": owner,
            "issuer": issuer,
            "domain": name,
            "labels": labels,
            "encryption": "ECDSA-256",
            **_OF_CLIENTS.get(name, {}),
        }
        fields["issued_at"] = to_unix_milliseconds(now + (left - life) * DAY)
        fields["renewal_date"] = format_go_time(now + (left - 0.28 * life) * DAY)
        cert = pem(left * DAY, life * DAY, now=now)
        fields["fingerprint"] = hash_pem_text(cert)
        id = CertificateId(owner, issuer, name, fields.get("name", ""))
        await cluster.bao.write(f"certificates/{id.key}", secret(left, now=now, cert=cert, **fields))


async def _live(stage: Stage) -> None:
    """Simulate today's activity of users and hosts."""
    soon = await stage.leader.new_token(
        "mail", scope=["read"], duration="5d", domains=["*.example.test"], purpose="mail relay"
    )
    web = await stage.leader.new_token(
        "web",
        scope=_EVERYTHING,
        duration="365d",
        domains=["example.test", "*.example.test", "*.nowhere.example"],
        purpose="Ben, deployment",
    )
    await stage.leader.new_token(
        "db", scope=["create", "read"], duration="90d", issuers=["internal"], purpose="database hosts"
    )
    async with stage.leader.client(web) as client:
        request_body = {"issuer": "public", "domain": SHOP["domain"], "san": "example.test,xn--bcher-kva.example.test"}
        created = await client.post(_CERTIFICATES, json=request_body | {"labels": "env=prod,team=web"})
        shop = created.raise_for_status().json()
        for host, old in (("web-1", False), ("web-2", False), ("web-3", True)):
            await client.post(f"{_CERTIFICATES}/report", json=_report(host, shop, old=old))
        behind = [_installed("lb-1", {"issuer": "public", "domain": f"{name}.example.test"}) for name in _BEHIND]
        report = {"host": "lb-1.example.test", "version": __version__, "certificates": behind}
        (await client.post(f"{_CERTIFICATES}/report", json=report)).raise_for_status()
        await client.get(f"{_CERTIFICATES}/public/{SHOP['domain']}")
        changed = await client.put(_CERTIFICATES, json=request_body | {"labels": "env=prod,team=web,cost=42"})
        changed.raise_for_status()
        await client.post(_CERTIFICATES, json={"issuer": "public", "domain": "new.nowhere.example"})
    async with stage.leader.client(soon) as client:
        await client.get(f"{_CERTIFICATES}/metadata")


def _report(host: str, certificate: Mapping[str, Any], *, old: bool) -> dict[str, Any]:
    found = _installed(host, certificate, old=old)
    return {"host": f"{host}.example.test", "version": __version__, "certificates": [found]}


def _installed(host: str, certificate: Mapping[str, Any], *, old: bool = True) -> dict[str, Any]:
    now = datetime.now(UTC)  # noqa: TID251 as above
    fingerprint = "0" * 64 if old else certificate["fingerprint"]
    served = {"ok": not old, "why": "serves an older certificate" if old else "", "at": now.isoformat()}
    served |= {
        "serial": "0a",
        "not_after": (now + timedelta(days=_OLD_ENDS.get(certificate["domain"], 20))).isoformat(),
    }
    return {
        "issuer": certificate["issuer"],
        "domain": certificate["domain"],
        "fingerprint": fingerprint,
        "installed_at": (now - timedelta(days=40) if old else now).isoformat(),
        "check": f"{host}.example.test:443",
        "served": served,
    }


async def _replace_fleet(stage: Stage) -> None:
    async with stage.leader.anonymous(**AS_ADMINISTRATOR) as client:
        started = await client.post("/api/v1/operations/replace", json={"issuers": ["internal"]})
        assert started.status_code == httpx.codes.ACCEPTED, started.text

        async def some_are_done() -> bool:
            document = (await client.get(started.headers["Location"])).json()
            return int(document["done"]) == 2

        await eventually(some_are_done, within=120)
