"""The reminders for downloaded files, and the certificates that ACME clients stop renewing."""

from __future__ import annotations

import json
import re
from random import Random

import pytest

from acme_manager.domain.access.token import Scope
from acme_manager.domain.deployments.downloads import MAX_PLACES_PER_CERTIFICATE
from acme_manager.domain.notifications.messages import RESOLVED_ID_SUFFIX
from tests.support.admin_cli import run_cli
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.deployments.site import DOMAIN, AcmeClient, open_site
from tests.unit.server.services.monitoring.notifications.harness import Ring
from tests.unit.server.web.browser import owner

pytestmark = pytest.mark.exhaustive


async def test_person_is_told_once_and_the_copy_lapses():
    async with open_site() as site:
        await site.create()
        await site.download(place="IIS on erp-1")
        expiry = (await site.read_details())["expires_at"]
        site.wait(days=60)
        assert await site.notify() == []
        await site.renew()
        (text,) = await site.notify()
        assert "IIS on erp-1" in text
        assert expiry[:4] in text
        assert "Deployments tab" in text
        for _ in range(11):
            site.wait(days=3)
            assert await site.notify() == []
        assert await site.list_places() == {"IIS on erp-1": "Download expired"}
        site.wait(days=5)
        assert await site.list_places() == {}
        assert await site.send("GET", "alerts") == []
        assert await site.notify() == [], "nobody has replaced the copy, so nothing is resolved"


async def test_lapse_of_a_copy_closes_its_incident(monkeypatch):
    async with open_site() as site:
        monkeypatch.setattr(type(site.dispatcher.notifier), "is_incident_receiver", lambda *_: True)
        await site.create()
        await site.download(place="NAS")
        site.wait(days=60)
        await site.renew()
        (opening,) = await site.notify()
        site.wait(days=38)
        (closing,) = await site.notify()
        assert json.loads(closing)["data"]["id"] == json.loads(opening)["data"]["id"] + RESOLVED_ID_SUFFIX
        assert "resolved" not in closing.lower()
        assert await site.notify() == []


async def test_alert_that_outlasts_its_first_copies_is_notified_as_resolved():
    async with open_site() as site:
        await site.create()
        await site.download(place="NAS")
        await site.download(place="laptop")
        for days, place in ((60, "NAS"), (10, "laptop")):
            site.wait(days=days)
            await site.renew()
            await site.notify()
            await site.download(place=place)
        site.wait(days=30)
        await site.notify()
        await site.download(place="NAS")
        (text,) = await site.notify()
        assert "This alert is resolved" in text


async def test_replacement_of_an_expired_copy_is_notified_as_resolved():
    async with open_site() as site:
        await site.create()
        await site.download(place="NAS")
        site.wait(days=60)
        await site.renew()
        await site.notify()
        site.wait(days=33)
        (alert,) = await site.send("GET", "alerts")
        assert not alert.get("until")
        await site.download(place="NAS")
        (text,) = await site.notify()
        assert "This alert is resolved" in text


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 10))])
async def test_alerts_name_exactly_the_outdated_places(seed):
    rng = Random(seed)
    versions = {}  # the model: the number of the version in each place
    current_version = 0
    async with open_site() as site:
        await site.create()
        for step in range(40):
            site.wait(seconds=rng.choice([1, 4000]))
            place = rng.choice(["nas", "iis", "laptop"])
            match rng.choice(["download", "download", "renew", "forget", "rename"]):
                case "download":
                    await site.download(place=rng.choice([place, f" {place.upper()} "]))
                    versions[place] = current_version
                case "renew":
                    await site.renew()
                    current_version += 1
                case "forget":
                    await site.forget(place, status=404 if versions.pop(place, None) is None else 204)
                case "rename":
                    body = {"id": f"alice/{site.name}", "new_id": f"alice/www{step}"}
                    await site.send("POST", "certificate/rename", body)
                    site.name = f"www{step}"
            text = " ".join(alert["detail"] for alert in await site.send("GET", "alerts")).lower()
            outdated = {place for place, version in versions.items() if version < current_version}
            assert {place for place in ("nas", "iis", "laptop") if f"'{place}'" in text} == outdated


async def test_monitored_copy_is_one_place_in_the_list_and_in_previews():
    async with open_site() as site:
        await site.create()
        site.network.servers["127.0.0.1"] = site.chain
        await site.download(place="NAS", address="127.0.0.1:8443")
        await site.services.features.endpoints.checker.check_due_endpoints()
        await site.renew()
        await site.download(place="NAS")
        assert list(await site.list_places()) == ["NAS"]
        (holder,) = await site.services.impact.list_holders(site.certificate)
        assert (holder.name, len(holder.versions)) == ("NAS", 2), "the served and the downloaded version both count"


async def test_handshake_ends_the_reminder_but_a_download_ends_no_observed_failure():
    async with open_site() as site:

        async def check_and_list_titles():
            site.wait(days=2)
            await site.services.features.endpoints.checker.check_due_endpoints()
            return [alert["title"] for alert in await site.send("GET", "alerts")]

        await site.create()
        site.network.servers["127.0.0.1"] = site.chain
        await site.download(place="NAS", address="127.0.0.1:8443")
        assert await check_and_list_titles() == []
        await site.renew()
        assert await check_and_list_titles() == ["Replace the downloaded file of www at NAS"]
        site.network.servers["127.0.0.1"] = site.chain
        assert await check_and_list_titles() == []
        await site.renew()
        await site.download(place="NAS")
        assert await check_and_list_titles() == [f"Outdated certificate at 127.0.0.1:8443 as {DOMAIN}"]
        assert await site.list_places() == {"NAS": "At risk"}


async def test_advice_works_in_the_web_ui():
    async with open_site() as site:
        await site.create()
        browser = await owner(site.api)
        await browser.submit((await browser.get("certificate-key?owner=alice&name=www")).form("certificate-key"))
        for advice in ("download", "no longer used"):
            await site.renew()
            (alert,) = await site.send("GET", "alerts")
            tab = await browser.get(alert["page"].removeprefix("/ui/"))
            if advice == "download":
                link = next(link for link in tab.id("hosts").all("a") if link.text == "Download PEM…")
                await browser.submit((await browser.get(link["href"])).form("certificate-key"))
            else:
                await browser.submit(tab.form("certificate-forget-copy"))
            assert await site.send("GET", "alerts") == []


async def test_advice_works_in_the_cli(tmp_path):
    async with open_site() as site, serving(site.api.app) as server:
        environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_TOKEN": site.token["Authorization"].split()[1]}
        await site.create()
        assert (await run_cli("certificate", "download", "www", "--dry-run", environ=environ)).exit_code == 0
        unwritable = ["--part", "key", "-o", str(tmp_path / "missing" / "key.pem")]
        assert (await run_cli("certificate", "download", "www", *unwritable, environ=environ)).exit_code
        await site.services.activity.fetches.flush()
        assert await site.list_places() == {}
        await site.download(place="NAS")
        for command, *options in (["download", "-o", str(tmp_path)], ["forget-copy"]):
            await site.renew()
            (alert,) = await site.send("GET", "alerts")
            assert re.fullmatch(r"acme-manager certificate download \S*www --place NAS", alert["steps"][0]["command"])
            result = await run_cli("certificate", command, "www", "--place", "NAS", *options, environ=environ)
            assert result.exit_code == 0, result
            assert await site.send("GET", "alerts") == []


async def test_invalid_places_and_addresses_are_refused():
    async with open_site() as site:
        await site.create()
        await site.download(400, place="x" * 101)
        await site.download(400, place="NAS", address="192.0.2.1:443")  # outside the allowed networks
        site.token = site.api.token(Scope.READ)
        await site.download(403, address="127.0.0.1:443")
        assert await site.list_places() == {}
        for number in range(MAX_PLACES_PER_CERTIFICATE):
            await site.download(place=f"laptop {number}")
        await site.download(409, place="one more")
        await site.download(place="laptop 0")
        await site.download()
        assert len(await site.list_places()) == MAX_PLACES_PER_CERTIFICATE


@pytest.mark.parametrize("change", ["nothing", "address", "program", "token"])
async def test_script_that_fetches_each_version_in_time_causes_no_alert(change):
    async with open_site() as site:
        await site.create()
        for week in range(14):
            if week == 8:
                await site.renew()
            assert await site.send("GET", "alerts") == []
            changed = {
                "address": f"192.0.2.{week}",
                "program": f"curl/8.{week // 3}",
                "token": site.api.token(Scope.READ) if week > 3 else None,
            }
            await site.fetch(**{name: value for name, value in changed.items() if name == change})
            site.wait(days=7)


async def test_trying_the_token_elsewhere_does_not_hide_a_dead_script():
    async with open_site() as site:
        await site.create()
        await site.fetch(program="wget/1")
        await site.renew()
        site.wait(days=80)
        await site.fetch(address="192.0.2.2")
        assert list((await site.list_places()).values()) == ["Download outdated", "Downloaded"]


@pytest.mark.parametrize("reuses_key", [False, True])
async def test_only_a_download_of_the_key_is_followed(reuses_key):
    async with open_site() as site:
        await site.create(reuse_key=reuses_key)
        await site.fetch(program="monitoring/1", path="certificates/download?name=www")
        await site.fetch(path="certificates/download?name=www")
        await site.fetch()
        site.wait(days=60)
        await site.renew()
        await site.fetch(path="certificates/download?name=www")
        site.wait(days=20)
        labels = sorted((await site.list_places()).values())
        assert labels == ["Downloaded" if reuses_key else "Download outdated", "Earlier version"]


async def test_downloads_from_before_the_upgrade_are_listed_without_reminders():
    cluster = Ring()
    async with open_site(cluster=cluster) as site:
        await site.create()
        old = site.certificate
        fields = f'{old.issued_at},{old.issued_at},"{old.uid}"'
        format_32 = f'[["token a","192.0.2.1","curl/8",{fields}],["API key","192.0.2.2","manual-download",{fields}]]'
        cluster.put("fetch/alice/www", format_32.encode())
        site.wait(days=60)
        await site.renew()
        site.wait(days=25)
        assert list((await site.list_places()).values()) == ["Earlier version", "Earlier version"]
        assert await site.notify() == []


async def test_place_outlasts_a_restart_and_the_retention_of_callers():
    async with open_site() as site:
        site.server.harness.ca.lifetime *= 4
        await site.create()
        await site.download(place="NAS")
        await site.services.activity.fetches.store_pending()
    async with open_site(storage=site.server.harness.storage) as restarted:
        restarted.wait(days=300)
        await restarted.renew()
        assert await restarted.list_places() == {"NAS": "Download outdated"}


@pytest.mark.parametrize(
    ("other_names", "day", "is_monitored", "before_expiry", "after_expiry"),
    [
        (["other.example.com"], 30, False, "At risk", "Outage"),  # a timer may have died since
        (["other.example.com"], 70, False, "At risk", "At risk"),
        (["other.example.com"], 70, True, "Critical risk", "Outage"),
        (["other.example.com", DOMAIN], 30, False, "At risk", "At risk"),  # the certificate was edited
        (["other.example.com", DOMAIN], 0, False, "Critical risk", "Outage"),  # both were set up together
    ],
)
async def test_other_orders_decide_about_an_acme_clients_copy(
    other_names, day, is_monitored, before_expiry, after_expiry
):
    async with open_site() as site:
        place = AcmeClient(site)
        await place.create()
        await place.install(2)
        if is_monitored:
            site.network.servers["127.0.0.1"] = site.chain
            await site.send("POST", "endpoints", {"owner": "alice", "address": DOMAIN}, status=201)
            await site.services.features.endpoints.checker.check_due_endpoints()
        site.wait(days=day, minutes=1)
        await site.send("GET", "certificates")  # so that the order has to update a cached status
        await place.client.certificate(*other_names)
        for days, expected in ((80 - day, before_expiry), (11, after_expiry)):
            site.wait(days=days)
            (listed,) = await site.send("GET", f"certificates?name={site.name}")
            assert listed["display_status"]["label"] == expected
        site.wait(days=7)
        await site.server.acme.superseded_cleaner.delete_lapsed_certificates()
        assert (site.certificate is None) == (after_expiry == "At risk")


async def test_refused_renewal_shows_that_the_certificate_is_in_use():
    async with open_site() as site:
        place = AcmeClient(site)
        await place.create()
        await place.install(2)
        site.wait(days=80)
        await place.install(1)
        await place.client.order(DOMAIN, "forbidden.example.org")
        site.wait(days=11)
        details = await site.read_details()
        assert details["health"]["level"] == "outage"
        assert "may not request forbidden.example.org" in details["remedy"]
