"""TLSA records are compared with certificates, and each alert ends when its advice is followed."""

from __future__ import annotations

import hashlib
from contextlib import asynccontextmanager

import attrs
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.common.config.model import CommonConfig
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.certificates.keys import encode_public_key_info
from acme_manager.domain.dane import (
    TlsaRecord,
    TlsaStatus,
    build_recommended_tlsa_record,
    evaluate_tlsa_records,
    parse_check_ports,
)
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from tests.fakes.dns import MemoryLookup
from tests.unit.common.util.sample_chain import INTERMEDIATE, LEAF, ROOT
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts
from tests.unit.server.web.browser import administrator, owner

DOMAIN = "mail.example.com"
NAME = f"_25._tcp.{DOMAIN}"
STALE_SHA512 = TlsaRecord(3, 1, 2, bytes(64))


def pin(certificate, usage=3):
    return TlsaRecord(usage, 1, 1, build_recommended_tlsa_record(certificate).data)


def whole(certificate):
    return TlsaRecord(3, 0, 2, hashlib.sha512(certificate.public_bytes(Encoding.DER)).digest())


@pytest.mark.parametrize(
    ("records", "port", "keeps_key", "keeps_ca", "expected"),
    [
        ([pin(LEAF)], 25, True, False, TlsaStatus.MATCH),
        ([pin(ROOT), pin(LEAF)], 25, True, True, TlsaStatus.MATCH),
        ([pin(LEAF)], 25, False, True, TlsaStatus.NEXT_KEY_MISMATCH),
        ([pin(LEAF), pin(INTERMEDIATE, 2)], 25, False, True, TlsaStatus.MATCH),
        ([pin(INTERMEDIATE, 2)], 25, True, False, TlsaStatus.NEXT_CA_MISMATCH),
        ([whole(LEAF)], 25, True, True, TlsaStatus.NEXT_CERTIFICATE_MISMATCH),
        ([pin(INTERMEDIATE)], 25, True, True, TlsaStatus.MISMATCH),
        ([pin(LEAF, 2)], 25, True, True, TlsaStatus.MISMATCH),
        ([pin(ROOT, 2)], 25, True, True, TlsaStatus.MISMATCH),  # the server doesn't send the root
        ([pin(ROOT, 0)], 443, True, True, None),  # the client has the root
        ([pin(ROOT, 1)], 443, True, True, TlsaStatus.MISMATCH),
        ([pin(ROOT, 1)], 25, True, True, None),  # mail servers ignore PKIX-EE
        ([STALE_SHA512, pin(LEAF)], 25, True, True, TlsaStatus.MISMATCH),  # only the strongest digest counts
        ([STALE_SHA512, pin(INTERMEDIATE, 2)], 25, True, True, TlsaStatus.MATCH),  # for each usage
        ([whole(ROOT), pin(LEAF)], 25, True, True, TlsaStatus.MATCH),  # and selector
        ([STALE_SHA512, TlsaRecord(3, 1, 0, encode_public_key_info(LEAF))], 25, True, True, TlsaStatus.MATCH),
        ([TlsaRecord(3, 1, 2, bytes(32)), pin(LEAF)], 25, True, True, TlsaStatus.MATCH),  # a malformed digest
        ([TlsaRecord(3, 1, 9, b"x")], 25, True, True, None),
    ],
)
def test_records_are_judged_as_dane_clients_judge_them(records, port, keeps_key, keeps_ca, expected):
    assert (
        evaluate_tlsa_records(records, port, [LEAF, INTERMEDIATE], keeps_key=keeps_key, keeps_ca=keeps_ca) is expected
    )


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ([pin(LEAF), pin(ROOT)], TlsaStatus.MATCH),
        ([pin(LEAF)], TlsaStatus.NEXT_KEY_MISMATCH),
        ([pin(ROOT)], TlsaStatus.MISMATCH),
    ],
)
def test_record_for_the_known_next_key_lets_the_key_rotate(records, expected):
    next_key = encode_public_key_info(ROOT)
    assert evaluate_tlsa_records(records, 25, [LEAF], keeps_key=False, keeps_ca=True, next_key=next_key) is expected


def test_ports_are_read_from_an_agents_checks():
    assert parse_check_ports("[::1]:25/smtp localhost:465 [2001:db8::1]:993") == {25, 465, 993}


@attrs.frozen
class MailServer:
    api: object
    dns: MemoryLookup
    id: object

    async def leaf(self):
        return x509.load_pem_x509_certificate((await self.api.harness.certificates.get(self.id)).cert.encode())

    def publish(self, *records):
        self.dns.records_of[f"{NAME} TLSA"] = [str(record) for record in records]

    async def update(self, **settings):
        await self.api.harness.certificates.update(ALICE, certificate_params(domain=DOMAIN, **settings))

    async def alerts(self):
        """Run the check, and return the details of the alerts that administrators are notified of, by title."""
        await self.api.services.features.tlsa.check_due_certificates()
        alerts = self.api.services.monitoring.alerts.collector
        return {
            alert.title: alert.detail
            for alert in (await compute_notified_alerts(alerts, None)).values()
            if "TLSA" in alert.key
        }


@asynccontextmanager
async def mail_server(**options):
    """A certificate whose agent checks port 25."""
    dns = MemoryLookup({})
    async with open_api(lookup=dns, **options) as api:
        certificate = (await api.harness.certificates.request(ALICE, certificate_params(domain=DOMAIN))).certificate
        installed = InstalledCertificate(
            issuer="test", domain=DOMAIN, fingerprint=certificate.fingerprint, check="localhost:25/smtp"
        )
        api.services.hosts.reports.accept_report("alice", AgentHostReport(host="mx1", certificates=(installed,)))
        dns.asked.clear()
        yield MailServer(api, dns, certificate.id)


def title(entry):
    return get_runbook_entry(entry).format_title(DOMAIN)


@pytest.mark.exhaustive
async def test_record_for_a_key_that_changes_alerts_until_the_key_is_kept():
    async with mail_server() as mail:
        mail.publish(pin(await mail.leaf()))
        assert "key reuse is off" in (await mail.alerts())[title("TLSA next key")]
        browser = await administrator(mail.api)
        place = f"?owner=alice&issuer=test&domain={DOMAIN}"
        await browser.submit(
            (await browser.get(f"certificate-update{place}")).form("certificate-update"), reuse_key="on"
        )
        assert await mail.alerts() == {}
        await mail.api.harness.certificates.renew(mail.id, "test")
        assert await mail.alerts() == {}
        section = (await browser.get(f"certificate{place}")).id("dane").text
        assert all(text in section for text in ("Kept", str(pin(await mail.leaf())), "Matches"))


@pytest.mark.exhaustive
async def test_mismatch_alerts_the_owner_with_the_record_to_publish():
    async with mail_server() as mail:
        mail.publish(whole(await mail.leaf()))
        assert str(pin(await mail.leaf())) in (await mail.alerts())[title("TLSA next certificate")]
        await mail.api.harness.certificates.renew(mail.id, "test")
        assert str(pin(await mail.leaf())) in (await mail.alerts())[title("TLSA mismatch")]
        assert title("TLSA mismatch") in (await (await owner(mail.api)).get("")).text
        (problem,) = (await (await owner(mail.api)).json("health?level=outage")).json
        assert [reason["code"] for reason in problem["health"]["reasons"]] == ["dane_mismatch"]
        assert "TLSA" not in (await (await owner(mail.api, username="bob")).get("")).text

        mail.dns.failing.add(NAME)
        assert list(await mail.alerts()) == [title("TLSA mismatch")], "a failed lookup keeps the result"
        mail.dns.failing.clear()
        mail.publish(pin(await mail.leaf()))
        await mail.update(reuse_key=True)
        assert await mail.alerts() == {}


@pytest.mark.exhaustive
@pytest.mark.parametrize("remedy", ["remove the record", "label"])
async def test_alert_ends_without_a_record_or_with_the_label(remedy):
    async with mail_server() as mail:
        mail.publish(pin(LEAF))
        assert await mail.alerts()
        if remedy == "label":
            await mail.update(labels="tlsa_ports=none")
        else:
            mail.publish()
        assert await mail.alerts() == {}


async def test_name_without_a_record_is_looked_up_again_after_hours(autojump_clock):
    async with mail_server() as mail:
        await mail.alerts()
        mail.publish(pin(LEAF))
        assert await mail.alerts() == {}
        assert mail.dns.asked == [f"{NAME} TLSA"]
        autojump_clock.jump(6 * 3600 + 1)
        assert await mail.alerts()


async def test_check_can_be_turned_off():
    async with mail_server(common=CommonConfig(tlsa_check=False)) as mail:
        mail.publish(pin(LEAF))
        assert (await mail.alerts(), mail.dns.asked) == ({}, [])


@pytest.mark.exhaustive
async def test_advised_record_has_the_strongest_published_digest():
    async with mail_server() as mail:
        await mail.update(reuse_key=True)
        leaf = await mail.leaf()
        advised = f"3 1 2 {hashlib.sha512(encode_public_key_info(leaf)).hexdigest()}"
        mail.publish(STALE_SHA512, pin(leaf))
        assert advised in (await mail.alerts())[title("TLSA mismatch")]
        page = await (await administrator(mail.api)).get(f"certificate?owner=alice&issuer=test&domain={DOMAIN}")
        assert advised in page.id("dane").text
        mail.publish(STALE_SHA512, advised)
        assert await mail.alerts() == {}
