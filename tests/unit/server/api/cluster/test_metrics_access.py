"""What `/metrics` shows with and without an API key. Every private name in these tests contains `MARK`."""

from __future__ import annotations

import re
import uuid
from datetime import timedelta

import attrs
import pytest
import trio.testing
from prometheus_client import Gauge
from prometheus_client.parser import text_string_to_metric_families

from acme_manager.common.config.model import ApiKey, CommonConfig, IssuerConfig
from acme_manager.domain.access.token import encode_bearer_token, hash_secret
from acme_manager.domain.certificates.certificate import certificate_from_json
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.times import format_go_time
from acme_manager.server.services.activity.counters import CREATED
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer
from tests.fakes.storage import MemoryStorage
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import NOW, MovableClock

MARK = "secret"
OWNER = "secret-anna"
LETS_ENCRYPT = "acme-v02.api.letsencrypt.org"
READ_ONLY = CommonConfig(api_keys=(ApiKey(hash=hash_secret("reader"), purpose="Prometheus", read_only=True),))
PROMETHEUS = {"Authorization": "Bearer reader"}
CERTIFICATES = (
    {"domain": "www.example.com", "ca": LETS_ENCRYPT, "name": "secret-name", "serial": "0a"},
    {"domain": "shop.example.com", "ca": "acme.sectigo.com#01234567", "serial": "0b"},
    {"domain": "secret-private.internal", "ca": "vault:pki/servers"},
    {"domain": "secret-step-ca.internal", "ca": "ca.internal#01234567", "acme_account": "secret-account"},
    {"domain": "secret-imported.example.com", "ca": LETS_ENCRYPT, "imported": True},
    {"domain": "secret-old-record.internal"},
    {"domain": "secret-unknown-issuer.internal", "issuer": "gone"},
)


def publish(api, **fields):
    defaults = {
        "issuer": "test",
        "owner": OWNER,
        "serial": "secret-serial",
        "fingerprint": f"of {fields['domain']}",
        "labels": "secret_label=secret@example.com",
        "expires": format_go_time(NOW + timedelta(days=3)),
    }
    certificate = certificate_from_json(defaults | fields)
    api.harness.state.publish_certificate(certificate)
    return certificate


def count_creation(api, certificate):
    api.services.activity.counters.count_event(CREATED, certificate.id)
    api.services.activity.counters._flush_pending()


async def scrape(api, headers=None, query=""):
    response = await api.client.get(f"/metrics{query}", headers=headers)
    assert response.status_code == 200
    return await response.get_data(as_text=True)


def list_samples(text):
    return [sample for family in text_string_to_metric_families(text) for sample in family.samples]


def list_domains(text, metric="acme_manager_certificate_expiry"):
    return sorted(sample.labels["domain"] for sample in list_samples(text) if sample.name == metric)


def find_marks(text):
    """Return the sample lines with a mark in a label. The names of Vault's metrics have the word too."""
    return [line for line in re.findall(r"(?m)^\w+(\{.*)", text) if MARK in line.replace("secret_type=", "")]


@pytest.mark.exhaustive
async def test_scrape_without_a_key_has_no_private_name():
    async with open_api(common=READ_ONLY) as api:
        api.token(username=OWNER, expires=format_go_time(NOW + timedelta(days=3)))
        for fields in CERTIFICATES:
            certificate = publish(api, **fields)
            count_creation(api, certificate)
            failure = RenewalState(leaf=certificate.fingerprint, failures=1, cause="dns", error=MARK)
            api.harness.state.publish_renewal_state(certificate.key, failure)
        count_creation(api, certificate_from_json({"issuer": "test", "owner": OWNER, "domain": "secret-deleted"}))
        installed = InstalledCertificate(issuer="test", domain="secret-private.internal", fingerprint="old")
        api.services.hosts.reports.accept_report(OWNER, AgentHostReport(host="secret-host", certificates=(installed,)))
        # A new metric, whose author has not thought about its labels.
        labels = ["domain", "name", "path", "operation", "receiver", "owner", "url", "new"]
        Gauge("acme_manager_new", "", labels, registry=api.services.registry).labels(*[MARK] * len(labels)).set(1)
        await trio.testing.wait_all_tasks_blocked()

        for query in ("", "?certificates=due&tokens=due"):
            complete = await scrape(api, PROMETHEUS, query)
            redacted = await scrape(api, query=query)

            assert find_marks(redacted) == []
            assert find_marks(await scrape(api, {"Accept": "application/openmetrics-text"}, query)) == []
            for text in ("secret-private.internal", "secret@example.com", "secret-name", f'username="{OWNER}"'):
                assert text in complete
            assert "acme_manager_metrics_redacted 0.0" in complete
            assert "acme_manager_metrics_redacted 1.0" in redacted
            assert "acme_manager_token_expiry{" not in redacted
            assert {"www.example.com", "shop.example.com"} < set(list_domains(redacted))
            assert count_certificate_series(redacted) == count_certificate_series(complete) > 7 * 5


def count_certificate_series(text):
    series = {(sample.name, *sample.labels.items()) for sample in list_samples(text)}
    return sum(name.startswith("acme_manager_certificate_") for name, *_ in series)


@pytest.mark.exhaustive
async def test_opaque_ids_are_shared_by_a_cluster_and_unknown_elsewhere():
    async def read_id(storage, **fields):
        async with open_api(storage=storage) as api:
            publish(api, domain="db.internal", **fields)
            (opaque_id,) = list_domains(await scrape(api))
            assert list_domains(await scrape(api), "acme_manager_certificate_total") == [opaque_id]
            return opaque_id

    storage = MemoryStorage(MovableClock())
    first = await read_id(storage)
    assert re.fullmatch("hidden-[0-9a-f]{16}", first)
    assert await read_id(storage, serial="renewed", fingerprint="renewed") == first
    assert await read_id(MemoryStorage(MovableClock())) != first


async def test_scrape_works_while_storage_hangs(autojump_clock, monkeypatch):
    async def hang(*_arguments, **_options):
        await trio.sleep_forever()

    async with open_api() as api:
        publish(api, domain="secret.internal")
        with monkeypatch.context() as patch:
            patch.setattr(MemoryStorage, "get", hang)
            (temporary_id,) = list_domains(await scrape(api))
            assert list_domains(await scrape(api, ADMIN)) == ["secret.internal"]
        (lasting_id,) = list_domains(await scrape(api))
        assert temporary_id.startswith("hidden-")
        assert lasting_id != temporary_id
        monkeypatch.setattr(MemoryStorage, "get", hang)
        assert list_domains(await scrape(api)) == [lasting_id]


async def test_record_without_a_ca_follows_its_issuer():
    async with open_api() as api:
        publish(api, domain="www.example.com", issuer="le")
        assert list_domains(await scrape(api)) != ["www.example.com"]
        config = IssuerConfig(name="le", ca_dir_url=f"https://{LETS_ENCRYPT}/directory")
        api.services.issuers.replace_all({"le": ConfiguredIssuer(config, api.harness.ca)})
        assert list_domains(await scrape(api)) == ["www.example.com"]
        config = attrs.evolve(config, ca_dir_url="https://ca.internal/directory")
        api.services.issuers.replace_all({"le": ConfiguredIssuer(config, api.harness.ca)})
        assert list_domains(await scrape(api)) != ["www.example.com"]


async def test_counters_keep_their_series_after_a_deletion():
    async with open_api() as api:
        certificates = [publish(api, **fields) for fields in CERTIFICATES]
        for certificate in certificates:
            count_creation(api, certificate)
        before = list_domains(await scrape(api), "acme_manager_certificate_created")
        for certificate in certificates:
            api.harness.state.certificates.remove(certificate.key)
        assert list_domains(await scrape(api), "acme_manager_certificate_created") == before


@pytest.mark.exhaustive
async def test_wrong_credential_is_refused():
    async with open_api(common=READ_ONLY) as api:
        publish(api, domain="secret.internal")
        for headers in (PROMETHEUS, {"Authorization": "bearer reader"}, {"X-API-Key": "reader"}, ADMIN):
            assert list_domains(await scrape(api, headers)) == ["secret.internal"]
        assert not find_marks(await scrape(api, {"Authorization": "Basic dXNlcjpwYXNzd29yZA=="}))
        token = {"Authorization": f"Bearer {encode_bearer_token(str(uuid.uuid4()), 'secret')}"}
        assert list_domains(await scrape(api, token)) == list_domains(await scrape(api))
        wrong_values = ("Bearer wrong", "Bearer", "reader", "Token reader")
        for headers in ({"X-API-Key": "wrong"}, *({"Authorization": value} for value in wrong_values)):
            response = await api.client.get("/metrics", headers=headers)
            assert response.status_code == 401, headers
        for path in ("/ring", "/ready"):
            assert (await api.client.get(path)).status_code == 200
