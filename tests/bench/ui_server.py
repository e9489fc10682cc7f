"""An in-memory node with many certificates, for `scripts/bench ui` and for inspecting pages manually.

`python -m tests.bench.ui_server NUMBER [disorder|leaderless]` prints its address and serves until it is terminated.
`disorder` adds failures, and `leaderless` runs without a leader. The API key is `admin`.
"""

from __future__ import annotations

import json
import logging
import random
import sys
from collections.abc import Iterator
from datetime import datetime, timedelta

import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.errors import IssuerUnavailable
from acme_manager.domain.bulk_operations.operation import BulkOperation, BulkOperationKind, CertificateSelector
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.limits.ca_budget import PlannedOrder
from acme_manager.domain.renewal.plan import RenewalState, compute_renewal_date
from acme_manager.domain.times import format_go_time, format_rfc3339, parse_go_time, to_unix_milliseconds
from acme_manager.server.services.activity.attempts import PREFIX
from tests.bench.figures import say
from tests.unit.server.api.harness import Api
from tests.unit.server.api.socket_server import open_server
from tests.unit.server.services.harness import NOW, with_limits
from tests.unit.server.services.limits.nodes import record_issuance

_LIVES = (6, 47, 90, 90, 90, 198, 398)  # days
_WINDOW = "20-30"
_NXDOMAIN = "DNS problem: NXDOMAIN looking up TXT for _acme-challenge.{name} - check that a DNS record exists"


def certificates(number: int, now: datetime) -> Iterator[Certificate]:
    """Generate certificates of all lifetimes, each between its issuance and its planned renewal."""
    rng = random.Random(7)
    for index in range(number):
        days = rng.choice(_LIVES)
        made = _issued_at(
            now,
            days,
            Certificate(
                domain=f"host{index:05}.{rng.choice(('shop', 'mail', 'intern'))}.example",
                issuer="test",
                owner=f"team{index % 20:02}",
                days=days,
                fingerprint=f"{index:064x}",
                serial=f"{rng.getrandbits(120):x}",
                encryption=rng.choice(("ECDSA-256", "RSA-2048")),
                labels=f"env={rng.choice(('prod', 'test'))},app=a{index % 50}",
            ),
        )
        age = (parse_go_time(made.renewal_date) - now) * rng.random()
        yield _issued_at(now - age, days, made)


def _issued_at(at: datetime, days: int, certificate: Certificate) -> Certificate:
    expires = format_go_time(at + timedelta(days=days))
    issued = to_unix_milliseconds(at)
    made = replace(certificate, expires=expires, issued_at=issued, updated_at=issued)
    return replace(made, renewal_date=compute_renewal_date(made, _WINDOW))


def seed(api: Api, number: int) -> None:
    """Add the given number of certificates to the node."""
    for certificate in certificates(number, NOW):
        api.harness.state.certificates.put(certificate.id.key, certificate)


def disturb(api: Api) -> None:
    """Add an example of every kind of failure, and some orders in progress."""
    state = api.harness.state
    cluster = api.harness.cluster
    records = [certificate for _, certificate in state.certificates.items()]
    for number, certificate in enumerate(records[:60]):
        if number < 40:
            renewal = RenewalState(
                leaf=certificate.fingerprint,
                failures=3,
                error="the CA can't be reached: connection refused",
                cause="ca_unavailable",
                cure="another_ca",
                retry_at=NOW + timedelta(minutes=number + 1),
            )
        elif number < 45:
            error = _NXDOMAIN.format(name=certificate.domain)
            renewal = RenewalState(
                leaf=certificate.fingerprint, failures=4, error=error, cause="dns", retry_at=NOW + timedelta(hours=2)
            )
            _attempt(
                api, certificate, outcome="failed", error=error, problem=f"urn:ietf:params:acme:error:dns: {error}"
            )
        else:
            break
        state.renewals.put(certificate.id.key, renewal)
    old = replace(records[46], expires=format_go_time(NOW - timedelta(hours=3)), renewal_date="")
    state.certificates.put(old.id.key, old)
    state.certificates.put(records[47].id.key, replace(records[47], expires="never"))
    lost = replace(records[48], issuer="gone")
    state.certificates.remove(records[48].id.key)
    state.certificates.put(lost.id.key, lost)
    for certificate in records[50:53]:
        _attempt(api, certificate, outcome="running", steps=("ordered", "challenge presented"))
    requested = Certificate(owner="team01", issuer="test", domain="new.shop.example")
    _attempt(api, requested, outcome="failed", error="new.shop.example: the DNS provider refused the credentials")
    api.harness.issuer_health.record_check(
        "test", IssuerUnavailable("https://ca.test/dir does not answer: connection refused")
    )
    api.services.health.checker.latest = {"storage": "Vault is sealed (https://vault.example:8200)"}
    api.services.settings.reload_error = "issuer.le.dns_challenge: there is no provider 'rout53'"
    with_limits(api.services.settings, "letsencrypt")
    operation = BulkOperation(
        id="3",
        kind=BulkOperationKind.REPLACE,
        selector=CertificateSelector(owners=("team05", "team06")),
        started_at=to_unix_milliseconds(NOW - timedelta(minutes=20)),
        since=to_unix_milliseconds(NOW - timedelta(minutes=20)),
        total=max(60, len(records) // 5),
    )
    api.harness.operations.directives.table.put("3", operation)
    for _ in range(300):
        record_issuance(api.harness.budgets, "test", PlannedOrder(identifiers=records[0].identifiers))
    cluster.put("pass/renewal", json.dumps(_round("node-1", "")).encode())
    cluster.put("pass/cleanup", json.dumps(_round("node-1", "the store does not answer")).encode())


def _round(node: str, error: str) -> dict[str, object]:
    at = to_unix_milliseconds(NOW - timedelta(minutes=4))
    run = {"node": node, "interval": 600.0, "began": at, "ended": at, "error": error, "failures": int(bool(error))}
    return run if error else run | {"succeeded": at}


def _attempt(api: Api, certificate: Certificate, steps: tuple[str, ...] = (), **facts: str) -> None:
    began = format_rfc3339(NOW - timedelta(minutes=2))
    record = {
        "began": began,
        "reason": "renewal",
        "issuer": "test",
        "steps": [{"step": step, "at": began} for step in steps],
        "records": [],
        **facts,
    }
    if facts["outcome"] == "failed":
        server = {"server": "ns1.example (192.0.2.1)", "complete": False, "words": "has no such record"}
        record |= {
            "ended": began,
            "records": [{"name": f"_acme-challenge.{certificate.domain}", "value": "a3f1", "servers": [server]}],
        }
    api.harness.cluster.put(PREFIX + certificate.id.key, json.dumps([record]).encode())


async def serve(number: int, situation: str) -> None:
    """Serve until the process is terminated."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    async with open_server() as server:
        seed(server.api, number)
        if situation == "disorder":
            disturb(server.api)
        if situation == "leaderless":
            server.api.harness.cluster.leading = False
        say(server.url)
        await trio.sleep_forever()


if __name__ == "__main__":
    trio.run(serve, int(sys.argv[1]), sys.argv[2] if len(sys.argv) > 2 else "")
