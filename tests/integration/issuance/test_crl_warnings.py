"""Valid clients are never refused without warning: with a real PKI engine, a real agent and nginx."""

from __future__ import annotations

from datetime import datetime, timedelta

import httpx
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.agent.run.runner import INCOMPLETE, OK
from acme_manager.common.util.clock import SystemClock
from tests.integration.site import case, eventually
from tests.support.go_clock import set_clock
from tests.support.mutual_tls import CLIENT_ISSUER, mutual_tls
from tests.support.node import AS_ADMINISTRATOR


async def test_forecast_names_the_time_from_which_nginx_refuses_clients(tmp_path):
    async with mutual_tls(tmp_path, intermediate=False) as site:  # follows a single CRL
        worker = await site.issue("worker")
        with case("a healthy host"):
            assert "until" not in (await site.api.get("/api/v1/forecast")).json()
            assert await site.accepts(worker)

        with case("the distribution point serves the CRL that the agent has installed"):
            key_id = worker.leaf.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier
            async with site.node.anonymous() as anybody:
                answer = await anybody.get(f"/crl/{key_id.hex()}.crl")
                assert answer.headers["Content-Type"] == "application/pkix-crl"
                assert [answer.content] == [crl.public_bytes(Encoding.DER) for crl in site.installed_crls()]
                assert (await anybody.get("/crl/00.crl")).status_code == httpx.codes.NOT_FOUND

        with case("the agent stops after it has installed a CRL that lasts two seconds"):
            await site.bao.api("POST", "pki/config/crl", {"expiry": "2s", "auto_rebuild": False})

            async def installs_short_crl():  # on a busy machine, a CRL can expire before the agent has fetched it
                await site.revoke(await site.issue("contractor"))
                await site.agent.once()
                [installed] = site.installed_crls()
                return installed.next_update_utc < SystemClock().now() + timedelta(minutes=1)

            await eventually(installs_short_crl)
            [crl] = site.installed_crls()

            async def has_expired():
                return SystemClock().now() > crl.next_update_utc

            await eventually(has_expired)
            assert not await site.accepts(worker)
            forecast = (await site.api.get("/api/v1/forecast")).json()
            assert (datetime.fromisoformat(forecast["until"]), forecast["crl_issuer"]) == (
                crl.next_update_utc,
                CLIENT_ISSUER,
            )
            metrics = (await site.api.get("/metrics", headers=AS_ADMINISTRATOR)).text
            assert f'issuer="{CLIENT_ISSUER}"}} {crl.next_update_utc.timestamp()}\n' in metrics
            status = await site.agent.run("status")
            assert (status.returncode, b"the CRL expired on" in status.stdout) == (INCOMPLETE, True)

        with case("a running agent ends the outage"):
            await site.bao.api("POST", "pki/config/crl", {"expiry": "336h"})
            await site.revoke(await site.issue("intern"))
            assert (await site.agent.once()).exit_code == OK
            assert await site.accepts(worker)
            assert "until" not in (await site.api.get("/api/v1/forecast")).json()

        with case("clients are accepted while the clock of the CA is ahead"):
            visitor = await site.issue("visitor")
            site.bao.program.disturbed = True
            set_clock(site.bao.program.pid, 600)
            await site.revoke(visitor)
            [problem] = (await site.agent.once()).problems
            assert "not valid before" in problem
            assert await site.accepts(worker)
