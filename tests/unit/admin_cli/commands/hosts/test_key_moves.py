"""The commands that move keys between the server and a host."""

import pytest

from tests.unit.admin_cli.cli import SHOP, open_cli, work_in_empty_folder  # noqa: F401 a fixture
from tests.unit.server.access.harness import DOMAIN, HOST, given_host_key, given_host_with_server_keys

pytestmark = pytest.mark.exhaustive


async def test_refused_download_names_a_command_that_makes_the_key_available():
    async with open_cli() as cli:
        await given_host_key(cli.scene)
        command = f"certificate move-key shop/test/{DOMAIN} --to server"
        download = f"certificate download {DOMAIN} --part key --output site.key"
        assert command in await cli.text(download, SHOP, expect=1)
        assert command in await cli.text(f"certificate download {DOMAIN} --output files", SHOP)
        assert command in await cli.text(f"host add {DOMAIN}", expect=1)
        assert "Nothing was changed" in await cli.text(f"{command} --dry-run")
        assert cli.scene.services.state.certificates.get(cli.scene.certificate.key).key_token
        output = await cli.text(command)
        assert f"on {HOST}, run there: sudo acme-manager-client accept-server-key test/{DOMAIN}" in output
        await cli.run(download, SHOP)


async def test_move_keys_lists_skipped_certificates_and_ends_the_choice_of_server_keys():
    async with open_cli() as cli:
        await given_host_with_server_keys(cli.scene)
        assert "generated on the server" in await cli.text(f"host show {HOST}")
        assert f"Skipped shop/test/{DOMAIN}: " in await cli.text(f"host move-keys {HOST} --dry-run")
        assert "backups keep their keys" in await cli.confirm(f"host move-keys {HOST}")
        assert "generated on the server" not in await cli.text(f"host show {HOST}")


async def test_server_keys_apply_only_to_a_host_that_proposes_its_certificates():
    async with open_cli() as cli:
        assert (await cli.json("host add --server-keys --owner shop --issuer test"))["server_keys"]
        assert "Omit --server-keys" in await cli.text(f"host add {DOMAIN} --server-keys", expect=2)
