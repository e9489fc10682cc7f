"""Import: certificates of other ACME clients are detected by content, installed, and kept until renewal is due."""

from __future__ import annotations

import base64
import json
import shutil
import subprocess
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from pathlib import Path
from textwrap import indent
from types import SimpleNamespace
from typing import Any, cast

import attrs
import pytest
import yaml
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, NoEncryption, PrivateFormat

from acme_manager.agent.cli.import_command import run_import_command
from acme_manager.agent.config.model import AgentConfig, CommonSection, ConfiguredCertificate
from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.agent.discovery.importable import CertificateFileScan, ImportRefused, scan_for_certificates
from acme_manager.agent.files.formats import generate_private_key_pem, key_matches_certificate, parse_rsa_or_ecdsa_key
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.operations.adopt import import_certificates, suggest_config_entries
from acme_manager.agent.run.installed_files import inspect_certificate_files
from acme_manager.agent.run.plan.model import CertificatePlanInput, FailedServerQuery, PlanInput, StepAction
from acme_manager.agent.run.plan.planner import plan_steps
from acme_manager.agent.run.runner import INVALID, OK, UNREACHABLE, AgentRunner
from acme_manager.agent.state.state_file import AgentStateFile
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.keys import hash_pem_text
from tests.unit.agent.certbot_files import (
    CA,
    KEY,
    NAMES,
    NEW,
    NOW,
    OLD,
    OTHER_KEY,
    ROOT_KEY,
    certbot,
    leaf,
    made,
    write,
)

ROOT = made(("Root",), ROOT_KEY, by=("Root", ROOT_KEY), begins=NOW, ca=True)


def lego(folder: Path) -> str:
    """Write the layout of lego 4: the chain follows the leaf, and is also in a separate file."""
    write(
        folder,
        {
            "accounts/ca/me/keys/me.key": generate_private_key_pem("ec256"),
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
    """Write the layout of acme.sh 3, in which openssl puts the curve parameters before the key."""
    parameters = "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n"
    write(
        folder,
        {
            "account.conf": "LOG_FILE=''\n",
            "ca/acme/account.key": generate_private_key_pem("rsa2048"),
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
    """Write the single file of Traefik 3, with base64 of PEM for certificates and of DER for the account."""
    certificate, key = (base64.b64encode(pem.encode()).decode() for pem in (NEW + CA, KEY))
    entry = {"domain": {"main": "example.com"}, "certificate": certificate, "key": key, "Store": "default"}
    content = {"le": {"Account": {"PrivateKey": "MIIJKAIBAAKCAgEA"}, "Certificates": [entry]}}
    write(folder, {"acme.json": json.dumps(content, indent=2)})
    return "acme.json"


def exported(folder: Path) -> str:
    """Write certificates as `get --json` prints them."""
    write(folder, {"example.json": json.dumps([{"ca_issuer": CA, "cert": NEW, "private_key": KEY}], indent=2)})
    return "example.json"


@pytest.mark.exhaustive
@pytest.mark.parametrize("program", [certbot, lego, acme_sh, traefik, exported])
def test_certificates_of_other_acme_clients_are_found(tmp_path: Path, program: Callable[[Path], str]) -> None:
    source = program(tmp_path)
    finding = scan_for_certificates(tmp_path)
    assert finding.errors == []
    [discovered] = finding.by_names.values()
    assert (discovered.certificate, discovered.chain) == (NEW, CA)
    assert key_matches_certificate(discovered.key, discovered.certificate)
    assert discovered.names == frozenset(NAMES)
    assert discovered.source == tmp_path / source
    assert discovered.authority == "Some CA"


def test_certbots_folder_of_links_is_enough(tmp_path: Path) -> None:
    certbot(tmp_path)
    [discovered] = scan_for_certificates(tmp_path / "live").by_names.values()
    assert (discovered.certificate, discovered.chain) == (NEW, CA)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_saved_on_windows_or_edited_manually_are_found(tmp_path: Path, encoding: str) -> None:
    text = indent(f"# für www\n{NEW}{KEY}", "    ")
    (tmp_path / "both.txt").write_text(text, encoding=encoding, newline="\r\n")
    [discovered] = scan_for_certificates(tmp_path).by_names.values()
    assert (discovered.certificate, discovered.key) == (NEW, KEY)


def test_unreadable_files_are_reported_and_skipped(tmp_path: Path) -> None:
    lego(tmp_path)
    secret = (
        parse_rsa_or_ecdsa_key(OTHER_KEY)
        .private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"x"))
        .decode()
    )
    write(tmp_path, {"locked.key": secret, "broken.crt": "-----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----\n"})
    write(
        tmp_path,
        {"huge.pem": NEW * 400, "no-key.crt": leaf(generate_private_key_pem("ec256"), names=("lost.example",))},
    )
    finding = scan_for_certificates(tmp_path)
    assert len(finding.by_names) == 1
    assert {Path(error.partition(":")[0]).name for error in finding.errors} == {"locked.key", "broken.crt"}
    with pytest.raises(ImportRefused, match="there is no file or directory"):
        scan_for_certificates(tmp_path / "missing")


@pytest.fixture
def finding(tmp_path: Path) -> CertificateFileScan:
    lego(tmp_path / "lego")
    return scan_for_certificates(tmp_path / "lego")


@pytest.fixture
def config(tmp_path: Path) -> AgentConfig:
    common = CommonSection(certificate_dir=tmp_path / "certificates", certificate_deploy=True)
    return AgentConfig(
        common=common,
        certificates=(
            ConfiguredCertificate(domain="www.example.com", san="example.com", issuer="ca", key_type="ec256"),
        ),
    )


IDENTITY = "ca/www.example.com"


def test_configured_certificate_is_imported_and_not_ordered_until_due(
    finding: CertificateFileScan, config: AgentConfig
) -> None:
    [result] = import_certificates(config, finding, NOW, server_certificates={})
    entry = result.entry
    assert entry is not None
    assert entry.imported is not None
    assert not entry.was_created_here
    assert get_certificate_paths(config.common, IDENTITY).key.read_text() == KEY
    assert import_certificates(config, finding, NOW, server_certificates={})[0].entry == entry

    def planned(config: AgentConfig, days: float) -> StepAction:
        [configured] = config.certificates
        disk = inspect_certificate_files(
            config.common, CertificatePlanInput(identity=IDENTITY, configured=configured, entry=entry)
        )
        now = (NOW + timedelta(days=days)).timestamp()
        [step] = plan_steps(
            PlanInput(config=config, server={}, disk={IDENTITY: disk}, record={IDENTITY: entry}, unix_now=now)
        )
        if step.action is StepAction.KEEP:
            assert "valid until 2027-02-12; a new certificate will be ordered on 2027-01-" in step.reason
        return step.action

    assert planned(config, 49) is StepAction.KEEP
    assert planned(config, 61) is StepAction.CREATE
    [configured] = config.certificates
    for other in (attrs.evolve(configured, san=""), attrs.evolve(configured, key_type="rsa2048")):
        assert planned(attrs.evolve(config, certificates=(other,)), 0) is StepAction.CREATE
    get_certificate_paths(config.common, IDENTITY).key.unlink()
    assert planned(config, 0) is StepAction.REPAIR


def test_a_bundle_has_the_chain_behind_the_leaf(finding: CertificateFileScan, config: AgentConfig) -> None:
    bundle = attrs.evolve(config, certificates=(attrs.evolve(config.certificates[0], bundle=True),))
    [result] = import_certificates(bundle, finding, NOW, server_certificates={})
    paths = get_certificate_paths(config.common, IDENTITY)
    assert paths.certificate.read_text() == NEW + CA
    assert not paths.chain.exists()
    assert result.entry is not None
    assert result.entry.fingerprint == hash_pem_text(NEW + CA)


def test_exported_copy_is_matched_to_the_certificate_on_the_server(
    finding: CertificateFileScan, config: AgentConfig
) -> None:
    """A reinstalled host causes no new order."""
    there = Certificate(
        owner="web", issuer="ca", domain="www.example.com", san="example.com", fingerprint=hash_pem_text(NEW)
    )
    [result] = import_certificates(config, finding, NOW, server_certificates={IDENTITY: there})
    disk = inspect_certificate_files(
        config.common,
        CertificatePlanInput(
            identity=IDENTITY, configured=config.certificates_by_identity[IDENTITY], server_certificate=there
        ),
    )
    assert result.entry is not None
    record = {IDENTITY: result.entry}
    [step] = plan_steps(
        PlanInput(config=config, server={IDENTITY: there}, disk={IDENTITY: disk}, record=record, unix_now=0.0)
    )
    assert (step.action, step.reason) == (StepAction.KEEP, "up to date")


def test_installed_certificates_are_not_overwritten(finding: CertificateFileScan, config: AgentConfig) -> None:
    paths = get_certificate_paths(config.common, IDENTITY)
    there = Certificate(owner="web", issuer="ca", domain=NAMES[0], fingerprint=hash_pem_text(OLD))
    [result] = import_certificates(config, finding, NOW, server_certificates={IDENTITY: there})
    assert result.entry is None
    assert result.reason.startswith("the server already has a different certificate")
    [result] = import_certificates(config, finding, NOW + timedelta(days=61), server_certificates={})
    assert "due for renewal" in result.reason
    assert not paths.certificate.exists()
    write(paths.certificate.parent, {paths.certificate.name: OLD})
    [result] = import_certificates(config, finding, NOW, server_certificates={})
    assert "a different certificate is already installed" in result.reason
    assert paths.certificate.read_text() == OLD
    Path(result.reason.rpartition(" rm ")[2]).unlink()  # as it advises
    [result] = import_certificates(config, finding, NOW, server_certificates={})
    assert result.entry is not None
    assert paths.certificate.read_text() == NEW
    [result] = import_certificates(attrs.evolve(config, common=CommonSection()), finding, NOW, server_certificates={})
    assert "certificate_deploy" in result.reason


def test_config_entries_are_suggested_for_unconfigured_certificates(
    finding: CertificateFileScan, config: AgentConfig
) -> None:
    assert suggest_config_entries(config, finding) == ""
    text = suggest_config_entries(attrs.evolve(config, certificates=()), finding)
    assert yaml.safe_load(text) == [
        {"domain": "example.com", "issuer": "CHANGE-ME", "bundle": True, "key_type": "ec256", "san": "www.example.com"}
    ]
    assert "by Some CA, valid until 2027-02-12" in text


@pytest.mark.exhaustive
def test_suggested_entries_are_valid_with_a_single_issuer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lineages = [("a.example", "b.example"), ("a.example", "c.example"), ("a.example",), ("*.a.example",)]
    lineages += [("lan",), ("lan.ca",), ("www.example.com", "example.com")]
    for number, names in enumerate(lineages):
        key = generate_private_key_pem("ec256")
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
    text = suggest_config_entries(load_agent_config(path, {}).config, scan_for_certificates(tmp_path / "le"))
    with path.open("a") as file:
        file.write(text.replace("CHANGE-ME", "ca"))
    loaded = load_agent_config(path, {})
    assert (loaded.invalid_settings, loaded.warnings) == ((), ())
    assert len(loaded.config.certificates) == 1 + len(lineages) + 1
    assert suggest_config_entries(loaded.config, scan_for_certificates(tmp_path / "le")) == ""
    assert all(
        result.entry
        for result in import_certificates(
            loaded.config, scan_for_certificates(tmp_path / "le"), NOW, server_certificates={}
        )
    )


@pytest.mark.exhaustive
def test_certificates_that_differ_in_key_type_are_both_kept(tmp_path: Path) -> None:
    keys = {kind: generate_private_key_pem(kind) for kind in ("rsa2048", "ec256")}
    for kind, key in keys.items():
        write(tmp_path / kind, {"cert.cer": leaf(key), "cert.key": key})
    configured = [
        ConfiguredCertificate(domain=NAMES[0], san=NAMES[1], issuer="ca", name=name, key_type=name) for name in keys
    ]
    common = CommonSection(certificate_dir=tmp_path / "certificates", certificate_deploy=True)
    import_certificates(
        AgentConfig(common=common, certificates=tuple(configured)),
        scan_for_certificates(tmp_path),
        NOW,
        server_certificates={},
    )
    assert {
        certificate.name: get_certificate_paths(common, certificate.identity).key.read_text()
        for certificate in configured
    } == keys


def test_unusual_certificate_does_not_affect_the_others(tmp_path: Path) -> None:
    trusted = subprocess.run(
        ["openssl", "x509", "-trustout", "-addtrust", "serverAuth"],
        input=leaf(),
        capture_output=True,
        text=True,
        check=True,
    )
    odd = leaf().replace("-----\n", "-----\nAAAA", 1)
    write(tmp_path, {"all.pem": (odd + trusted.stdout + KEY).replace("\n", "\n\n")})
    result = scan_for_certificates(tmp_path)
    assert [*result.by_names] == [frozenset(NAMES)]
    assert len(result.errors) == 1


def test_protected_files_are_imported_with_their_password(tmp_path: Path) -> None:
    write(tmp_path / "pem", {"leaf": leaf(), "key": KEY})
    command = "openssl pkcs12 -export -in pem/leaf -inkey pem/key -passout pass:secret -out site.pfx"
    subprocess.run(command.split(), cwd=tmp_path, check=True)
    shutil.rmtree(tmp_path / "pem")
    locked = scan_for_certificates(tmp_path)
    assert (locked.by_names, locked.needs_password) == ({}, True)
    assert "the given password is wrong" in scan_for_certificates(tmp_path, "other").errors[0]
    assert [*scan_for_certificates(tmp_path, "secret").by_names] == [frozenset(NAMES)]
    assert [*scan_for_certificates(tmp_path / "site.pfx", "secret").by_names] == [frozenset(NAMES)]


@attrs.frozen(kw_only=True)
class Host:
    """The subset of `AgentRunner` that an import needs."""

    config: AgentConfig
    server: Mapping[str, Any] | FailedServerQuery = attrs.field(factory=dict)
    state_file: AgentStateFile = attrs.field(factory=lambda: AgentStateFile(None))
    flags: AgentFlags = attrs.field(factory=AgentFlags)
    offered: tuple[str, ...] = ("ca", "other")

    async def list_issuers(self) -> tuple[str, ...]:
        return self.offered

    @property
    def clock(self) -> Host:
        return self

    def now(self) -> datetime:
        return NOW

    @asynccontextmanager
    async def prepare_run(self, *, read_only: bool) -> AsyncIterator[Any]:
        situation = SimpleNamespace(server=self.server)
        context = SimpleNamespace(config=self.config, state_file=self.state_file, server_client=self)
        yield SimpleNamespace(plan_input=situation, context=context)


@pytest.fixture
def host(tmp_path: Path) -> Host:
    certbot(tmp_path / "letsencrypt")
    common = CommonSection(certificate_dir=tmp_path / "certificates", certificate_deploy=True)
    configured = ConfiguredCertificate(domain="example.com", san="www.example.com", issuer="ca")
    return Host(config=AgentConfig(common=common, certificates=(configured,)))


async def run_import(host: Host, folder: Path) -> tuple[int, str]:
    return await run_import_command(cast("AgentRunner", host), folder)


async def test_import_is_printed_and_recorded(host: Host, tmp_path: Path) -> None:
    source = tmp_path / "letsencrypt" / "live" / "example.com" / "cert.pem"
    assert await run_import(host, tmp_path / "letsencrypt") == (OK, f"ca/example.com imported from {source}")
    imported = host.state_file.entries["ca/example.com"].imported
    assert imported is not None
    assert imported.source == str(source)


async def test_a_key_of_another_type_does_not_change_without_notice(host: Host, tmp_path: Path) -> None:
    """The host's clients may be too old for the default key type."""
    key = generate_private_key_pem("ec384")
    write(tmp_path / "other", {"cert.pem": leaf(key), "key.pem": key})
    _, text = await run_import(host, tmp_path / "other")
    assert "the next certificate will get a new ec256 key, unless you set 'key_type: ec384'" in text
    (configured,) = host.config.certificates
    config = attrs.evolve(host.config, certificates=(attrs.evolve(configured, key_type="ec384"),))
    _, text = await run_import(attrs.evolve(host, config=config), tmp_path / "other")
    assert text.endswith("cert.pem")


async def test_unknown_issuer_is_reported_immediately(host: Host, tmp_path: Path) -> None:
    _, text = await run_import(attrs.evolve(host, offered=("le", "other")), tmp_path / "letsencrypt")
    assert "ca/example.com not imported" in text
    assert text.endswith("the server has no issuer 'ca' for this token: set 'issuer' to one of le, other")
    _, text = await run_import(attrs.evolve(host, config=AgentConfig()), tmp_path / "letsencrypt")
    assert "with an issuer (ca, other), and run --import again:" in text
    # The server lists no issuers.
    code, text = await run_import(attrs.evolve(host, offered=()), tmp_path / "letsencrypt")
    assert (code, "ca/example.com imported" in text) == (OK, True)


async def test_without_a_server_nothing_is_imported(host: Host, tmp_path: Path) -> None:
    code, text = await run_import(attrs.evolve(host, server=FailedServerQuery("connection refused")), tmp_path)
    assert (code, "connection refused" in text) == (UNREACHABLE, True)
    assert not host.state_file.entries


async def test_import_is_refused_in_pull_only_mode(host: Host, tmp_path: Path) -> None:
    code, text = await run_import(attrs.evolve(host, flags=AgentFlags(pull_only=True)), tmp_path / "letsencrypt")
    assert (code, "Request the certificates on the server instead" in text) == (INVALID, True)
    assert not host.state_file.entries


async def test_skipped_certificates_are_reported(host: Host, tmp_path: Path) -> None:
    _, text = await run_import(
        attrs.evolve(host, server={"ca/example.com": Certificate(owner="", issuer="ca", domain="example.com")}),
        tmp_path,
    )
    assert "ca/example.com not imported" in text
    assert "the server already has a different certificate" in text
    _, text = await run_import(attrs.evolve(host, config=AgentConfig()), tmp_path / "letsencrypt")
    assert "issuer: CHANGE-ME" in text
    (tmp_path / "empty").mkdir()
    code, text = await run_import(host, tmp_path / "empty")
    assert (code, text.partition(" in ")[0]) == (INVALID, "no certificate with its private key was found")
    assert not host.state_file.entries
