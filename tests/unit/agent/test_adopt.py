"""Certificates of other programs are found by what is in their files, installed, and kept until they are due."""

from __future__ import annotations

import base64
import json
import shutil
import subprocess
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from textwrap import indent
from types import SimpleNamespace
from typing import Any, cast

import attrs
import pytest
import yaml
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, NoEncryption, PrivateFormat

from acme_manager.agent.adopt import ImportRefused, Search, adopt, find, import_from, suggestion
from acme_manager.agent.config.load import load_client
from acme_manager.agent.config.model import ClientConfig, CommonSection, WantedCertificate
from acme_manager.agent.files.certificate_files import observe
from acme_manager.agent.files.formats import made_for, new_key, read_key
from acme_manager.agent.files.layout import paths_of
from acme_manager.agent.flags import ClientFlags
from acme_manager.agent.planning import Situation, StepKind, Subject, Unknown, plan
from acme_manager.agent.run import INVALID, OK, UNREACHABLE, Runner
from acme_manager.agent.state.state_file import StateFile
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.keys import fingerprint

NOW = datetime(2026, 11, 24, tzinfo=UTC)
ROOT_KEY, CA_KEY, KEY, OTHER_KEY = (new_key("ec256") for _ in range(4))
NAMES = ("example.com", "www.example.com")


def made(names: tuple[str, ...], key: str, *, by: tuple[str, str], begins: datetime, ca: bool = False) -> str:
    def name(text: str) -> x509.Name:
        return x509.Name([x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, text)])

    issuer, issuer_key = by
    public, ends = read_key(key).public_key(), begins + timedelta(days=90)
    builder = x509.CertificateBuilder(name(issuer), name(names[0]), public, 1, begins, ends)
    if not ca:
        alternatives = x509.SubjectAlternativeName([x509.DNSName(one) for one in names])
        builder = builder.add_extension(alternatives, critical=False)
    return builder.sign(read_key(issuer_key), hashes.SHA256()).public_bytes(Encoding.PEM).decode()


ROOT = made(("Root",), ROOT_KEY, by=("Root", ROOT_KEY), begins=NOW, ca=True)
CA = made(("Some CA",), CA_KEY, by=("Root", ROOT_KEY), begins=NOW, ca=True)


def leaf(key: str = KEY, *, age: int = 10, names: tuple[str, ...] = NAMES) -> str:
    return made(names, key, by=("Some CA", CA_KEY), begins=NOW - timedelta(days=age))


OLD, NEW = leaf(OTHER_KEY, age=70), leaf()


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def certbot(folder: Path) -> str:
    """As certbot 2 leaves them: `live` has links to what is in use, `archive` everything."""
    for number, (certificate, key) in enumerate([(OLD, OTHER_KEY), (NEW, KEY)], start=1):
        parts = {"cert": certificate, "chain": CA, "fullchain": certificate + CA, "privkey": key}
        write(folder, {f"archive/example.com/{name}{number}.pem": text for name, text in parts.items()})
    live = folder / "live" / "example.com"
    live.mkdir(parents=True)
    for name in ("cert", "chain", "fullchain", "privkey"):
        (live / f"{name}.pem").symlink_to(f"../../archive/example.com/{name}2.pem")
    write(
        folder,
        {
            "live/README": "This directory contains your keys and certificates.",
            "renewal/example.com.conf": "version = 2.1.0\nprivkey = /etc/letsencrypt/live/example.com/privkey.pem\n",
            "accounts/acme-v02.api.letsencrypt.org/directory/1/private_key.json": '{"kty": "RSA"}',
        },
    )
    return "live/example.com/cert.pem"


def lego(folder: Path) -> str:
    """As lego 4 leaves them: the chain behind the leaf, and once more beside it."""
    write(
        folder,
        {
            "accounts/ca/me/keys/me.key": new_key("ec256"),
            "certificates/example.com.crt": NEW + "\n" + CA,
            "certificates/example.com.issuer.crt": CA,
            "certificates/example.com.key": KEY,
            "certificates/example.com.json": '{"domain": "example.com"}',
            "archives/example.com.crt": OLD + CA,
            "archives/example.com.key": OTHER_KEY,
        },
    )
    return "certificates/example.com.crt"


def acme_sh(folder: Path) -> str:
    """As acme.sh 3 leaves them; openssl writes the curve in front of the key."""
    parameters = "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n"
    write(
        folder,
        {
            "account.conf": "LOG_FILE=''\n",
            "ca/acme/account.key": new_key("rsa2048"),
            "example.com_ecc/example.com.cer": NEW,
            "example.com_ecc/example.com.key": parameters + KEY,
            "example.com_ecc/example.com.conf": "Le_Domain='example.com'\n",
            "example.com_ecc/example.com.csr": "-----BEGIN CERTIFICATE REQUEST-----\n",
            "example.com_ecc/ca.cer": CA + ROOT,
            "example.com_ecc/fullchain.cer": NEW + CA,
        },
    )
    return "example.com_ecc/example.com.cer"


def traefik(folder: Path) -> str:
    """As Traefik 3 leaves them: one file, with base64 of PEM for certificates and of DER for the account."""
    certificate, key = (base64.b64encode(pem.encode()).decode() for pem in (NEW + CA, KEY))
    kept = {"domain": {"main": "example.com"}, "certificate": certificate, "key": key, "Store": "default"}
    content = {"le": {"Account": {"PrivateKey": "MIIJKAIBAAKCAgEA"}, "Certificates": [kept]}}
    write(folder, {"acme.json": json.dumps(content, indent=2)})
    return "acme.json"


def exported(folder: Path) -> str:
    """As `get -json` prints them."""
    write(folder, {"example.json": json.dumps([{"ca_issuer": CA, "cert": NEW, "private_key": KEY}], indent=2)})
    return "example.json"


@pytest.mark.parametrize("program", [certbot, lego, acme_sh, traefik, exported])
def test_what_other_programs_have_is_found(tmp_path: Path, program: Callable[[Path], str]) -> None:
    source = program(tmp_path)
    finding = find(tmp_path)
    assert finding.troubles == []
    [found] = finding.found.values()
    assert (found.certificate, found.chain) == (NEW, CA)
    assert made_for(found.key, found.certificate)
    assert found.names == frozenset(NAMES)
    assert found.source == tmp_path / source
    assert found.authority == "Some CA"


def test_certbots_folder_of_links_is_enough(tmp_path: Path) -> None:
    certbot(tmp_path)
    [found] = find(tmp_path / "live").found.values()
    assert (found.certificate, found.chain) == (NEW, CA)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_are_found_as_windows_and_people_save_them(tmp_path: Path, encoding: str) -> None:
    text = indent(f"# für www\n{NEW}{KEY}", "    ")
    (tmp_path / "both.txt").write_text(text, encoding=encoding, newline="\r\n")
    [found] = find(tmp_path).found.values()
    assert (found.certificate, found.key) == (NEW, KEY)


def test_what_can_not_be_read_is_said_and_stops_nothing(tmp_path: Path) -> None:
    lego(tmp_path)
    secret = (
        read_key(OTHER_KEY).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"x")).decode()
    )
    write(tmp_path, {"locked.key": secret, "broken.crt": "-----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----\n"})
    write(tmp_path, {"huge.pem": NEW * 400, "no-key.crt": leaf(new_key("ec256"), names=("lost.example",))})
    finding = find(tmp_path)
    assert len(finding.found) == 1
    assert {Path(one.partition(":")[0]).name for one in finding.troubles} == {"locked.key", "broken.crt"}
    with pytest.raises(ImportRefused, match="there is no file or directory"):
        find(tmp_path / "missing")


@pytest.fixture
def finding(tmp_path: Path) -> Search:
    lego(tmp_path / "lego")
    return find(tmp_path / "lego")


@pytest.fixture
def config(tmp_path: Path) -> ClientConfig:
    common = CommonSection(certificate_dir=tmp_path / "certificates", certificate_deploy=True)
    return ClientConfig(
        common=common,
        certificates=(WantedCertificate(domain="www.example.com", san="example.com", issuer="ca", key_type="ec256"),),
    )


IDENTITY = "ca/www.example.com"


def test_what_is_configured_is_installed_and_not_ordered_until_it_is_due(finding: Search, config: ClientConfig) -> None:
    [one] = adopt(config, finding, NOW, taken={})
    entry = one.entry
    assert entry is not None
    assert entry.imported is not None
    assert not entry.ours
    assert paths_of(config.common, IDENTITY).key.read_text() == KEY
    assert adopt(config, finding, NOW, taken={})[0].entry == entry

    def planned(config: ClientConfig, days: float) -> StepKind:
        [wanted] = config.certificates
        disk = observe(config.common, Subject(identity=IDENTITY, wanted=wanted, entry=entry))
        now = (NOW + timedelta(days=days)).timestamp()
        [step] = plan(Situation(config=config, server={}, disk={IDENTITY: disk}, record={IDENTITY: entry}, now=now))
        if step.action is StepKind.KEEP:
            assert "valid until 2027-02-12; a new certificate will be ordered on 2027-01-" in step.reason
        return step.action

    assert planned(config, 49) is StepKind.KEEP
    assert planned(config, 61) is StepKind.CREATE
    [wanted] = config.certificates
    for other in (attrs.evolve(wanted, san=""), attrs.evolve(wanted, key_type="rsa2048")):
        assert planned(attrs.evolve(config, certificates=(other,)), 0) is StepKind.CREATE
    paths_of(config.common, IDENTITY).key.unlink()
    assert planned(config, 0) is StepKind.CREATE


def test_a_bundle_has_the_chain_behind_the_leaf(finding: Search, config: ClientConfig) -> None:
    bundle = attrs.evolve(config, certificates=(attrs.evolve(config.certificates[0], bundle=True),))
    [one] = adopt(bundle, finding, NOW, taken={})
    paths = paths_of(config.common, IDENTITY)
    assert paths.certificate.read_text() == NEW + CA
    assert not paths.chain.exists()
    assert one.entry is not None
    assert one.entry.fingerprint == fingerprint(NEW + CA)


def test_a_saved_copy_of_what_the_server_has_is_its_certificate_again(finding: Search, config: ClientConfig) -> None:
    """Nothing is ordered for a host that was installed anew."""
    there = Certificate(
        owner="web", issuer="ca", domain="www.example.com", san="example.com", fingerprint=fingerprint(NEW)
    )
    [one] = adopt(config, finding, NOW, taken={IDENTITY: there})
    disk = observe(config.common, Subject(identity=IDENTITY, wanted=config.wanted[IDENTITY], present=there))
    assert one.entry is not None
    record = {IDENTITY: one.entry}
    [step] = plan(Situation(config=config, server={IDENTITY: there}, disk={IDENTITY: disk}, record=record, now=0.0))
    assert (step.action, step.reason) == (StepKind.KEEP, "up to date")


def test_what_is_there_already_stays_as_it_is(finding: Search, config: ClientConfig) -> None:
    paths = paths_of(config.common, IDENTITY)
    there = Certificate(owner="web", issuer="ca", domain=NAMES[0], fingerprint=fingerprint(OLD))
    [one] = adopt(config, finding, NOW, taken={IDENTITY: there})
    assert one.entry is None
    assert one.why.startswith("the server already has a different certificate")
    [one] = adopt(config, finding, NOW + timedelta(days=61), taken={})
    assert "due for renewal" in one.why
    assert not paths.certificate.exists()
    write(paths.certificate.parent, {paths.certificate.name: OLD})
    [one] = adopt(config, finding, NOW, taken={})
    assert "a different certificate is already installed" in one.why
    assert paths.certificate.read_text() == OLD
    Path(one.why.rpartition(" rm ")[2]).unlink()  # as it advises
    [one] = adopt(config, finding, NOW, taken={})
    assert one.entry is not None
    assert paths.certificate.read_text() == NEW
    [one] = adopt(attrs.evolve(config, common=CommonSection()), finding, NOW, taken={})
    assert "certificate_deploy" in one.why


def test_what_is_not_configured_is_suggested(finding: Search, config: ClientConfig) -> None:
    assert suggestion(config, finding) == ""
    text = suggestion(attrs.evolve(config, certificates=()), finding)
    assert yaml.safe_load(text) == [
        {"domain": "example.com", "issuer": "CHANGE-ME", "key_type": "ec256", "san": "www.example.com"}
    ]
    assert "by Some CA, valid until 2027-02-12" in text


def test_what_is_suggested_can_be_used_with_one_issuer_for_all(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lineages = [("a.example", "b.example"), ("a.example", "c.example"), ("a.example",), ("*.a.example",)]
    lineages += [("lan",), ("lan.ca",), ("www.example.com", "example.com")]
    for number, names in enumerate(lineages):
        key = new_key("ec256")
        write(tmp_path / "le" / f"live/{number}", {"cert.pem": leaf(key, names=names), "privkey.pem": key})
    odd = ec.generate_private_key(ec.SECP521R1()).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    write(tmp_path / "le/odd", {"cert.pem": leaf(odd.decode(), names=("odd.example",)), "privkey.pem": odd.decode()})
    monkeypatch.chdir(tmp_path)
    write(
        tmp_path / "etc", {"client.yml": "common: {certificate_dir: certs, certificate_deploy: true}\ncertificate:\n"}
    )
    path = tmp_path / "etc/client.yml"
    with path.open("a") as file:
        file.write("  - {domain: www.example.com, issuer: ca}\n")
    text = suggestion(load_client(path, {}).config, find(tmp_path / "le"))
    with path.open("a") as file:
        file.write(text.replace("CHANGE-ME", "ca"))
    loaded = load_client(path, {})
    assert (loaded.objections, loaded.warnings) == ((), ())
    assert len(loaded.config.certificates) == 1 + len(lineages) + 1
    assert suggestion(loaded.config, find(tmp_path / "le")) == ""
    assert all(one.entry for one in adopt(loaded.config, find(tmp_path / "le"), NOW, taken={}))


def test_a_certificate_for_each_type_of_key_stays_one(tmp_path: Path) -> None:
    keys = {kind: new_key(kind) for kind in ("rsa2048", "ec256")}
    for kind, key in keys.items():
        write(tmp_path / kind, {"cert.cer": leaf(key), "cert.key": key})
    wanted = [WantedCertificate(domain=NAMES[0], san=NAMES[1], issuer="ca", name=one, key_type=one) for one in keys]
    common = CommonSection(certificate_dir=tmp_path / "certificates", certificate_deploy=True)
    adopt(ClientConfig(common=common, certificates=tuple(wanted)), find(tmp_path), NOW, taken={})
    assert {one.name: paths_of(common, one.identity).key.read_text() for one in wanted} == keys


def test_what_is_odd_costs_only_itself(tmp_path: Path) -> None:
    trusted = subprocess.run(
        ["openssl", "x509", "-trustout", "-addtrust", "serverAuth"],
        input=leaf(),
        capture_output=True,
        text=True,
        check=True,
    )
    odd = leaf().replace("-----\n", "-----\nAAAA", 1)
    write(tmp_path, {"all.pem": (odd + trusted.stdout + KEY).replace("\n", "\n\n")})
    result = find(tmp_path)
    assert [*result.found] == [frozenset(NAMES)]
    assert len(result.troubles) == 1


def test_protected_files_are_imported_with_their_password(tmp_path: Path) -> None:
    write(tmp_path / "pem", {"leaf": leaf(), "key": KEY})
    command = "openssl pkcs12 -export -in pem/leaf -inkey pem/key -passout pass:secret -out site.pfx"
    subprocess.run(command.split(), cwd=tmp_path, check=True)
    shutil.rmtree(tmp_path / "pem")
    locked = find(tmp_path)
    assert (locked.found, locked.needs_password) == ({}, True)
    assert "the given password is wrong" in find(tmp_path, "other").troubles[0]
    assert [*find(tmp_path, "secret").found] == [frozenset(NAMES)]
    assert [*find(tmp_path / "site.pfx", "secret").found] == [frozenset(NAMES)]


@attrs.frozen(kw_only=True)
class Host:
    """As much of a Runner as an import needs."""

    config: ClientConfig
    server: Mapping[str, Any] | Unknown = attrs.field(factory=dict)
    state_file: StateFile = attrs.field(factory=lambda: StateFile(None))
    flags: ClientFlags = attrs.field(factory=ClientFlags)
    offered: tuple[str, ...] = ("ca", "other")

    async def issuers(self) -> tuple[str, ...]:
        return self.offered

    @property
    def clock(self) -> Host:
        return self

    def now(self) -> datetime:
        return NOW

    @asynccontextmanager
    async def view(self) -> AsyncIterator[Any]:
        situation = SimpleNamespace(server=self.server)
        tools = SimpleNamespace(config=self.config, state_file=self.state_file, manager=self)
        yield SimpleNamespace(situation=situation, tools=tools)


@pytest.fixture
def host(tmp_path: Path) -> Host:
    certbot(tmp_path / "letsencrypt")
    common = CommonSection(certificate_dir=tmp_path / "certificates", certificate_deploy=True)
    wanted = WantedCertificate(domain="example.com", san="www.example.com", issuer="ca")
    return Host(config=ClientConfig(common=common, certificates=(wanted,)))


async def asked(host: Host, folder: Path) -> tuple[int, str]:
    return await import_from(cast("Runner", host), folder)


async def test_what_was_imported_is_told_and_remembered(host: Host, tmp_path: Path) -> None:
    source = tmp_path / "letsencrypt" / "live" / "example.com" / "cert.pem"
    assert await asked(host, tmp_path / "letsencrypt") == (OK, f"ca/example.com imported from {source}")
    imported = host.state_file.record["ca/example.com"].imported
    assert imported is not None
    assert imported.source == str(source)


async def test_a_key_of_another_type_does_not_change_without_notice(host: Host, tmp_path: Path) -> None:
    """What talks to the host may be too old for the default."""
    key = new_key("ec384")
    write(tmp_path / "other", {"cert.pem": leaf(key), "key.pem": key})
    _, text = await asked(host, tmp_path / "other")
    assert "the next certificate will get a new ec256 key, unless you set 'key_type: ec384'" in text
    (wanted,) = host.config.certificates
    config = attrs.evolve(host.config, certificates=(attrs.evolve(wanted, key_type="ec384"),))
    _, text = await asked(attrs.evolve(host, config=config), tmp_path / "other")
    assert text.endswith("cert.pem")


async def test_an_issuer_that_the_server_lacks_is_told_at_once(host: Host, tmp_path: Path) -> None:
    _, text = await asked(attrs.evolve(host, offered=("le", "other")), tmp_path / "letsencrypt")
    assert "ca/example.com not imported" in text
    assert text.endswith("the server has no issuer 'ca' for this token: set 'issuer' to one of le, other")
    _, text = await asked(attrs.evolve(host, config=ClientConfig()), tmp_path / "letsencrypt")
    assert "with an issuer (ca, other), and run -import again:" in text
    code, text = await asked(attrs.evolve(host, offered=()), tmp_path / "letsencrypt")  # it doesn't tell
    assert (code, "ca/example.com imported" in text) == (OK, True)


async def test_without_a_server_nothing_is_imported(host: Host, tmp_path: Path) -> None:
    code, text = await asked(attrs.evolve(host, server=Unknown("connection refused")), tmp_path)
    assert (code, "connection refused" in text) == (UNREACHABLE, True)
    assert not host.state_file.record


async def test_where_nobody_would_renew_it_nothing_is_imported(host: Host, tmp_path: Path) -> None:
    code, text = await asked(attrs.evolve(host, flags=ClientFlags(pull_only=True)), tmp_path / "letsencrypt")
    assert (code, "Request the certificates on the server instead" in text) == (INVALID, True)
    assert not host.state_file.record


async def test_what_stays_out_is_told(host: Host, tmp_path: Path) -> None:
    _, text = await asked(
        attrs.evolve(host, server={"ca/example.com": Certificate(owner="", issuer="ca", domain="example.com")}),
        tmp_path,
    )
    assert "ca/example.com not imported" in text
    assert "the server already has a different certificate" in text
    _, text = await asked(attrs.evolve(host, config=ClientConfig()), tmp_path / "letsencrypt")
    assert "issuer: CHANGE-ME" in text
    (tmp_path / "empty").mkdir()
    code, text = await asked(host, tmp_path / "empty")
    assert (code, text.partition(" in ")[0]) == (INVALID, "no certificate with its private key was found")
    assert not host.state_file.record
