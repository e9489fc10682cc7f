"""A flaw of the current version stays visible, however that version became current."""

import pytest
import trio

from acme_manager.domain.certificates.certificate import CertificateId
from tests.unit.admin_cli.cli import Cli, open_cli, work_in_empty_folder  # noqa: F401 a fixture
from tests.unit.server.access.harness import DOMAIN
from tests.unit.server.services.orders.faulty_ca import FaultyCa, reconfigure

pytestmark = pytest.mark.exhaustive

REQUEST = f"certificate request a.{DOMAIN} b.{DOMAIN} --owner shop --name new --issuer test"
WARNINGS = {"no chain": "chain is incomplete", "missing name": f"does not cover b.{DOMAIN}", "expired": "expired"}


def install_faulty_ca(cli: Cli) -> FaultyCa:
    ca = FaultyCa()
    ca.now = cli.scene.harness.ca.now
    ca.next_serial = cli.scene.harness.ca.next_serial
    reconfigure(cli.scene.harness, "test", ca, fallback=())
    return ca


@pytest.mark.parametrize("fault", ["no chain", "missing name"])
async def test_confirmed_flaw_is_shown_until_a_good_version_arrives(fault):
    async with open_cli() as cli:
        ca = install_faulty_ca(cli)
        assert "warnings" not in await cli.json(REQUEST)
        ca.fault = fault
        await cli.run("certificate renew shop/new", expect=1)
        (warning,) = (await cli.json("certificate renew shop/new --allow-in-use"))["warnings"]
        assert WARNINGS[fault] in warning
        assert (await cli.json("certificate show shop/new"))["warnings"] == [warning]
        assert WARNINGS[fault] in await cli.text("certificate show shop/new")
        ca.fault = ""
        await cli.run("certificate renew shop/new")
        assert (await cli.json("certificate show shop/new"))["warnings"] == []


@pytest.mark.parametrize("fault", ["no chain", "expired"])
async def test_request_warns_about_a_flawed_first_version(fault):
    async with open_cli() as cli:
        install_faulty_ca(cli).fault = fault
        assert WARNINGS[fault] in (await cli.text(REQUEST)).partition("Warning:")[2]


async def test_replace_key_warns_about_a_last_resort():
    async with open_cli() as cli, trio.open_nursery() as nursery:
        ca = install_faulty_ca(cli)
        await cli.run(REQUEST)
        ca.fault = "no chain"
        services = cli.scene.services
        earlier_count = len(services.features.bulk.operations.list_operations())

        async def renew_when_asked():
            while len(services.features.bulk.operations.list_operations()) == earlier_count:  # noqa: ASYNC110
                await trio.sleep(0.01)
            await services.certificates.actions.renew(CertificateId("shop", name="new"), "key replacement")

        nursery.start_soon(renew_when_asked)
        output = await cli.text("certificate replace-key shop/new --yes")
        assert "Warning: Clients may reject the current version, because the chain is incomplete" in output
