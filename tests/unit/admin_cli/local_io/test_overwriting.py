"""No output option destroys a secret or another team's file, and scripts can still replace their own files."""

# The files are small, and nothing else runs meanwhile.
# ruff: noqa: ASYNC240

from __future__ import annotations

import shlex
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    pkcs12,
)

from acme_manager.admin_cli.local_io.files import write_file
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.domain.access.token import encode_bearer_token
from tests.support.admin_cli import run_cli
from tests.unit.admin_cli.cli import list_commands, list_options
from tests.unit.admin_cli.declarative.site import open_site

KEY = ec.generate_private_key(ec.SECP256R1())
KEY_PEM = KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
SECRETS = {
    "pem": KEY_PEM,
    "sec1": KEY.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()),
    "utf-16": KEY_PEM.decode().replace("\n", "\r\n").encode("utf-16"),
    "der": KEY.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption()),
    "encrypted-der": KEY.private_bytes(Encoding.DER, PrivateFormat.PKCS8, BestAvailableEncryption(b"password")),
    "pkcs12": pkcs12.serialize_key_and_certificates(b"name", KEY, None, None, NoEncryption()),
    "token": encode_bearer_token("0b5cf1bf-0000-4000-8000-000000000000", "x" * 43).encode() + b"\n",
}
FILE = """\
version: 1
tokens:
  - {owner: web, name: ci, scope: [read], duration: 30d}
  - {owner: shop, name: ci, scope: [read], duration: 30d}
certificates:
  - {owner: web, name: www, issuer: test, domain: a.example}
  - {owner: web, name: api, issuer: test, domain: b.example}
"""
ARGUMENTS = {
    "certificate download": "web/www --part fullchain --yes",
    "issuer download": "test",
    "token create": "--owner web --scope read",
    "token rotate": "web/ci --yes",
    "report inventory": "--format csv",
    "report compliance": "--format csv",
    "diff": "-f acme.yml",
    "apply": "-f acme.yml --dry-run",
}


@pytest.fixture(autouse=True)
def work_in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


async def run(site, line, *, expect=0, token=""):
    credentials = {"ACME_MANAGER_TOKEN": token} if token else {"ACME_MANAGER_API_KEY": "admin"}
    environ = {"ACME_MANAGER_URL": site.server.url, **credentials}
    result = await run_cli(*shlex.split(line), environ=environ, stdin="correct horse")
    assert result.exit_code == expect, (line, result.stderr)
    return result


def read_backups():
    return sorted(path.read_bytes() for path in Path().rglob(".backup-*"))


@pytest.mark.parametrize("name", SECRETS)
def test_writer_recognizes_secret(name):
    Path("file").write_bytes(SECRETS[name])
    with pytest.raises(InvalidInput, match="would overwrite"):
        write_file(Path("file"), b"report", private=False)
    assert Path("file").read_bytes() == SECRETS[name]


@pytest.mark.exhaustive
async def test_every_output_option_keeps_a_private_key(monkeypatch):
    Path("acme.yml").write_text(FILE)
    Path("site.key").write_bytes(KEY_PEM)
    async with open_site() as site:
        await site.apply(FILE)
        tokens = (await run(site, "token list --json")).stdout
        for name, command in list_commands():
            for option in {"--output", "--out"}.intersection(list_options(command)):
                with monkeypatch.context() as patch:
                    if name == "issuer download":  # the site has no private CA
                        patch.setattr("acme_manager.admin_cli.api.client.ApiClient.get", lambda *_: {"roots": "roots"})
                    result = await run(site, f"{name} {ARGUMENTS.get(name, '')} {option} site.key", expect=2)
                assert "Error: site.key " in result.stderr, name
                assert Path("site.key").read_bytes() == KEY_PEM, name
        assert (await run(site, "token list --json")).stdout == tokens


@pytest.mark.exhaustive
async def test_only_the_secret_of_another_token_is_backed_up():
    async with open_site() as site:
        await site.apply(FILE, "--token-dir", "tokens")
        await site.apply(FILE.replace("30d", "31d"), "--token-dir", "tokens")
        await run(site, "token rotate web/ci --yes -o tokens/web/ci")
        assert not read_backups()

        old_secret = Path("tokens/web/ci").read_bytes()
        result = await run(site, "token create --owner web --scope read -o tokens/web/ci")
        assert "another token" in result.stderr
        assert read_backups() == [old_secret] != [Path("tokens/web/ci").read_bytes()]
        assert [path.stat().st_mode & 0o777 for path in Path().rglob(".backup-*")] == [0o600]


@pytest.mark.exhaustive
async def test_download_backs_up_only_the_key_of_another_certificate():
    async with open_site() as site:
        token = (await site.apply(FILE))["web/ci"]["token"]
        keys = set()
        for key_type in ("ec384", "ec256"):
            await site.apply(FILE.replace("a.example}", f"a.example, key_type: {key_type}}}"))
            await run(site, "certificate download web/www --yes", token=token)
            await run(site, "certificate download web/www --yes --part pkcs12 -o www.pfx", token=token)
            await run(site, "certificate download web/www --yes --part fullchain -o both.pem", token=token)
            Path("both.pem").write_bytes(Path("both.pem").read_bytes() + Path("www.key").read_bytes())
            keys.add(Path("www.key").read_bytes())
        assert len(keys) == 2
        assert not read_backups()

        old_files = sorted(Path(name).read_bytes() for name in ("www.key", "www.pfx"))
        await run(site, "certificate download web/api --yes --part key -o www.key", token=token)
        await run(site, "certificate download web/api --yes --part pkcs12 -o www.pfx", token=token)
        assert read_backups() == old_files


@pytest.mark.exhaustive
async def test_export_backs_up_the_file_of_another_owner():
    Path("teams").mkdir()
    async with open_site() as site:
        await site.apply(FILE)
        for _ in range(2):
            await run(site, "export -o all.yml")
            await run(site, "export --owner web -o teams/web.yml")
        assert not read_backups()

        old_file = Path("teams/web.yml").read_bytes()
        assert "other owners (web)" in (await run(site, "export --owner shop -o teams/web.yml")).stderr
        assert read_backups() == [old_file]
        assert ".backup-" in (await run(site, "apply -f teams --prune --yes", expect=2)).stderr
