"""Every operation on a certificate meets every fault of a CA, with and without a restart of the server.

All operations run side by side on one complete node. The node is observed only through its API, and is compared with
the records of the CA: when it responds, during the fault, and after the CA has recovered.
"""

from __future__ import annotations

import json
import re
from contextlib import nullcontext, suppress
from functools import partial
from unittest import mock

import httpx
import pytest
import trio

from acme_manager.common.util.concurrency import run_in_background
from tests.simulation.ca_faults.ca import Fault, FaultyCa
from tests.simulation.ca_faults.operations import (
    CHANGE_NOTHING_AT_CA,
    NEED_PKI_ENGINE,
    OPERATIONS,
    SAME_JOB_AS,
    Revokes,
)
from tests.simulation.ca_faults.subject import OTHER_ISSUER, Subject
from tests.simulation.full_stack.cluster import Cluster, run_with_stopped_cluster
from tests.simulation.full_stack.tokens import ADMIN
from tests.unit.server.access.routes import ROUTES

_CA_TIMEOUT_SECONDS = 20
_CRASH_AFTER_SECONDS = 10  # while requests still wait for a CA that hangs
_FAULT_SECONDS = 70
_RECOVERY_SECONDS = 170
_ORDER_SECONDS = 3
_FAULTS_WITH_RESTART_IN_CI = {Fault.HANGS, Fault.LOSES_RESPONSE}  # the crash leaves the outcome at the CA unknown
_CERTIFICATE_ROUTE = re.compile(r"certificate|operation|revo[ck]|lock-out|finalize")
_REVOCATION_ALERT = re.compile(r"is not revoked yet|must be revoked at its CA")


def test_every_route_that_can_change_a_certificate_has_a_row():
    rules = {route.rule for route in ROUTES if not route.rule.startswith("GET ")}
    relevant = {rule for rule in rules if _CERTIFICATE_ROUTE.search(rule) and "token" not in rule}
    with_row = {operation.route for operation in OPERATIONS.values()}
    assert relevant == with_row | SAME_JOB_AS.keys() | NEED_PKI_ENGINE | CHANGE_NOTHING_AT_CA
    assert set(SAME_JOB_AS.values()) <= OPERATIONS.keys()


def list_fault_cases():
    """Return each fault with and without a restart. One of the two cases runs only in long runs."""
    return [
        pytest.param(
            fault,
            restarts,
            id=f"{fault.name.lower()}-{'restarted' if restarts else 'running'}",
            marks=() if restarts == (fault in _FAULTS_WITH_RESTART_IN_CI) else pytest.mark.long,
        )
        for fault in Fault
        for restarts in (False, True)
    ]


@pytest.mark.parametrize(("fault", "restarts"), list_fault_cases())
def test_server_agrees_with_the_ca(fault, restarts):
    async def scenario(cluster):
        return await Run(cluster, fault).find_differences(restarts=restarts)

    differences = run_with_stopped_cluster(scenario, 1, None, 1)
    assert not differences, "\n".join(differences)


class Run:
    """The operations on one node. A replacement runs twice, because its order can fail before its revocation."""

    def __init__(self, cluster: Cluster, fault: Fault) -> None:
        self.cluster = cluster
        self.fault = fault
        self.ca = FaultyCa()
        self.node = cluster.nodes[0]
        self.operations = {}
        for name, operation in OPERATIONS.items():
            self._add(name, operation)
            if operation.revokes is Revokes.REPLACED:
                subject = self._add(f"{name}-after-order", operation)
                self.ca.healthy_order_domains.add(subject.domain)
        self.differences = []

    def _add(self, name, operation):
        subject = Subject(name, self.cluster.create_client(self.node.host))
        self.operations[subject] = operation
        return subject

    async def find_differences(self, *, restarts):
        self.cluster.config_overrides = {
            "common": {"cert_timeout": _CA_TIMEOUT_SECONDS},
            "issuer": {OTHER_ISSUER: {"ca_dir_url": "https://other.test/", "http_challenge": "builtin"}},
        }
        with mock.patch("acme_manager.server.app.open_acme_issuer", return_value=nullcontext(self.ca)):
            async with self.cluster.open():
                await self._run_operations(restarts=restarts)
        return self.differences

    async def _run_operations(self, *, restarts):
        for subject, operation in self.operations.items():
            await operation.prepare(subject)
            subject.serials_before = self.ca.list_serials(subject.domain)
        await trio.sleep(1)
        self.ca.fault = self.fault
        async with run_in_background(*(partial(self._request, subject) for subject in self.operations)):
            await trio.sleep(_CRASH_AFTER_SECONDS)
            if restarts:
                await self.cluster.restart_from_storage()
            await trio.sleep(_FAULT_SECONDS)
            await self._compare(is_recovered=False)
            self.ca.fault = None
            await trio.sleep(_RECOVERY_SECONDS)
        await self._repeat_unfinished_orders()
        await self._compare(is_recovered=True)

    async def _repeat_unfinished_orders(self):
        """If the CA has issued for a request that has failed, an alert asks for a repetition, which orders nothing."""
        alerts = json.dumps(await self._read("alerts"))
        stored = {certificate["serial"] for certificate in await self._read("certificate/metadata")}
        for subject in self.operations:
            new_serials = self.ca.list_serials(subject.domain)[len(subject.serials_before) :]
            if stored.isdisjoint(new_serials) and new_serials:
                self._expect(subject, subject.is_named_in(alerts), "lacks an issued version, and has no alert")
                await self._request(subject)
        await trio.sleep(_ORDER_SECONDS)

    async def _request(self, subject):
        operation = self.operations[subject]
        with suppress(httpx.TransportError):  # the node has crashed, or the client has given up
            if await operation.run(subject):
                new_serials = self.ca.list_serials(subject.domain)[len(subject.serials_before) :]
                still_valid = self._select_serials(subject, is_replaced=True) - self.ca.list_revoked_serials()
                self._expect(subject, len(new_serials) == operation.orders and not still_valid, "claims to be done")

    def _select_serials(self, subject, *, is_replaced):
        """Return the serial numbers that the operation has asked to revoke."""
        before = subject.serials_before
        by_kind = {
            Revokes.NOTHING: [],
            Revokes.EARLIER: before[:-1],
            Revokes.CURRENT: before[-1:],
            Revokes.REPLACED: before if is_replaced else [],
            Revokes.ALL: before,
        }
        return set(by_kind[self.operations[subject].revokes])

    def _expect(self, subject, is_met, difference):
        if not is_met:
            self.differences.append(f"{subject.owner if subject else 'all'}: {difference}")

    async def _read(self, path):
        return (await self.node.client.get(f"/api/v1/{path}", headers=ADMIN)).raise_for_status().json()

    async def _compare(self, *, is_recovered):
        certificates = await self._read("certificate/metadata")
        alerts = await self._read("alerts")
        entries = (await self._read("audit?action=certificate.revoke&limit=1000"))["entries"]
        successes = [entry for entry in entries if entry["result"] in {"Success", "Recorded"}]
        logged = [entry.get("serial", "") for entry in successes]
        revoked = self.ca.list_revoked_serials()
        confirmed = revoked if is_recovered else set()
        self._expect(None, sorted(logged) == sorted(confirmed), f"the audit log has {logged}, the CA {confirmed}")
        report = json.dumps(await self._read("reports/compliance"))
        counted = int(re.search(r'"Revoked a certificate": (\d+)', report)[1])
        manual = confirmed - {  # the report counts a bulk operation as one action of its own
            serial
            for subject, operation in self.operations.items()
            if operation.starts_bulk_operation
            for serial in subject.serials_before
        }
        self._expect(None, counted == len(manual), f"the report counts {counted} of {len(manual)} revocations")
        for subject in self.operations:
            own = [certificate for certificate in certificates if certificate["owner"] == subject.owner]
            own_alerts = [alert for alert in alerts if subject.is_named_in(json.dumps(alert))]
            is_replaced = any(certificate["serial"] not in subject.serials_before for certificate in own)
            wanted = self._select_serials(subject, is_replaced=is_replaced)
            self._compare_alerts(subject, own_alerts, wanted - confirmed, is_recovered=is_recovered)
            if is_recovered:
                await self._compare_certificate(subject, own, wanted)

    def _compare_alerts(self, subject, alerts, unconfirmed, *, is_recovered):
        """A version that is to be revoked has an alert, and that alert does not treat the revocation as an order."""
        titles = [alert["title"] for alert in alerts]
        about_revocation = list(filter(_REVOCATION_ALERT.search, titles))
        operation = self.operations[subject]
        is_waiting_in_bulk = (
            not is_recovered and operation.starts_bulk_operation and operation.revokes is not Revokes.REPLACED
        )  # the operation requests no further revocations from a CA that is down
        if unconfirmed and not is_waiting_in_bulk:
            self._expect(subject, about_revocation, f"has no alert about the revocation, only {titles}")
        if not unconfirmed:
            self._expect(subject, not about_revocation, f"has the alerts {titles} without a pending revocation")
        if about_revocation and self.fault is not Fault.REFUSES:
            self._expect(subject, len(titles) == 1, f"has several alerts: {titles}")
        if is_recovered and not unconfirmed and not operation.orders:
            self._expect(subject, not titles, f"is done, but has the alerts {titles}")

    async def _compare_certificate(self, subject, certificates, wanted):
        operation = self.operations[subject]
        serials = self.ca.list_serials(subject.domain)
        revoked = self.ca.list_revoked_serials() & set(serials)
        new_serials = serials[len(subject.serials_before) :]
        is_final = self.fault is Fault.REFUSES
        self._expect(subject, revoked <= wanted, "has a revocation that nobody has asked for")
        self._expect(subject, revoked == wanted or is_final, "has a version that is still valid")
        replacements = int(is_final and operation.leaks_key)  # a leaked key is replaced if it can't be revoked
        self._expect(
            subject, len(new_serials) <= operation.orders + replacements, f"has {len(new_serials)} new versions"
        )
        if operation.deletes and revoked == wanted:
            self._expect(subject, not certificates, "is revoked, but not deleted")
        elif serials and not subject.deletion_id:
            current = [certificate["serial"] for certificate in certificates]
            self._expect(subject, current == serials[-1:], f"is listed with {current}, but the CA has {serials}")
        for certificate in certificates:
            query = {
                "issuer": certificate["issuer"],
                "domain": certificate["domain"],
                "name": certificate.get("name", ""),
            }
            details = await subject.read("certificates/details", **query)
            valid = {version["serial"] for version in details["versions"] if version["valid"]}
            self._expect(subject, valid == set(serials) - revoked, f"has the valid versions {valid}")
            leaf_names = self.ca.list_names(certificate["serial"])
            self._expect(subject, certificate["domain"] in leaf_names, "has a primary name that its version lacks")
