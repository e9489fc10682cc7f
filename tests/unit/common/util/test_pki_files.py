"""Every option that takes certificates, keys or CSRs reads every format, or names the cause."""

from __future__ import annotations

import base64
import json
import random
import shlex
import ssl
import subprocess
from contextlib import suppress
from datetime import UTC, datetime
from textwrap import indent

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
    pkcs7,
    pkcs12,
)

from acme_manager.admin_cli.api import connection
from acme_manager.admin_cli.local_io.files import read_pem_blocks
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.agent.discovery.importable import scan_for_certificates
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.monitoring import metrics_server
from acme_manager.agent.server.credentials import build_connection_settings
from acme_manager.common.config import readers, stored_issuer
from acme_manager.common.config.flags import Flags
from acme_manager.common.config.model import IssuerConfig, TlsConfig
from acme_manager.common.config.ui import OidcConfig
from acme_manager.common.errors import ConfigInvalid, InvalidRequest
from acme_manager.common.net.tls import create_client_tls_context, create_unverified_tls_context
from acme_manager.common.net.tls_files import UnusableTlsFile, load_certificate_and_key
from acme_manager.common.portable.pki_blocks import MAX_FILE_BYTES, PkiFileError, PkiObjectKind, encode_pem_block
from acme_manager.common.util.pki_files import PkiFile, to_pem
from acme_manager.domain.certificates.keys import create_csr, parse_csr
from acme_manager.domain.certificates.names import parse_san
from acme_manager.domain.discovery.discovered import build_discovery_report_from_file
from acme_manager.domain.discovery.pem_files import find_leaf_certificates
from acme_manager.domain.text.sanitize import normalize_pasted_csr
from acme_manager.server.http_server.tls import contexts as server_tls
from acme_manager.server.issuance import transport
from acme_manager.server.oidc.provider import create_provider_tls_context
from tests.unit.common.util.sample_chain import INTERMEDIATE, ISSUED, LEAF, ROOT, ROOT_CA

KEY = load_pem_private_key(ISSUED.private_key_pem.bytes(), None)
KEY_PEM = KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
KEY_DER = KEY.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
CSR_DER = create_csr(KEY, parse_san("www.example.test"))
PASSWORD = BestAvailableEncryption(b"secret")
PROTECTED_KEYSTORE = pkcs12.serialize_key_and_certificates(b"site", KEY, LEAF, [INTERMEDIATE], PASSWORD)
AGENT_ENVIRON = {"ACME_MANAGER_TOKEN": "token"}

TEXT_FORMATS = {
    "PEM": str.encode,
    "CRLF with BOM": lambda pem: pem.replace("\n", "\r\n").encode("utf-8-sig"),
    "UTF-16": lambda pem: pem.encode("utf-16"),
    "indented": lambda pem: indent(pem, "    ").encode(),
    "one line": lambda pem: pem.replace("\n", " ").encode(),
    "JSON with CRLF": lambda pem: json.dumps({"pem": pem.replace("\n", "\r\n")}).encode(),
    "JSON from .NET": lambda pem: json.dumps(pem).replace("+", "\\u002B").replace("/", "\\/").encode(),
    "base64": lambda pem: base64.encodebytes(pem.encode()),
    "after a line that starts with 0": lambda pem: f"0 s:CN=x\n{pem}".encode(),
}
CERTIFICATE_FORMATS = {
    **{name: lambda chain, write=write: write(to_pem(chain)) for name, write in TEXT_FORMATS.items()},
    "DER": lambda chain: b"".join(certificate.public_bytes(Encoding.DER) for certificate in chain),
    "PKCS#7 DER": lambda chain: pkcs7.serialize_certificates(chain[::-1], Encoding.DER),
    "PKCS#7 PEM": lambda chain: pkcs7.serialize_certificates(chain[::-1], Encoding.PEM),
    "PKCS#7 with the long label": lambda chain: encode_pem_block(
        "PKCS #7 SIGNED DATA", pkcs7.serialize_certificates(chain, Encoding.DER)
    ).encode(),
    "PKCS#7 from Active Directory": lambda chain: encode_pem_block(
        "CERTIFICATE", pkcs7.serialize_certificates(chain, Encoding.DER)
    ).encode(),
    "PKCS#12": lambda chain: pkcs12.serialize_key_and_certificates(None, None, None, chain[::-1], NoEncryption()),
}
KEY_FORMATS = {
    **{name: write(KEY_PEM) for name, write in TEXT_FORMATS.items()},
    "traditional PEM": KEY.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, NoEncryption()),
    "DER": KEY_DER,
    "traditional DER": KEY.private_bytes(Encoding.DER, PrivateFormat.TraditionalOpenSSL, NoEncryption()),
    "PKCS#12": pkcs12.serialize_key_and_certificates(b"site", KEY, LEAF, [INTERMEDIATE], NoEncryption()),
}
UNUSABLE_FILES = {
    "is empty": b"",
    "contains no certificate in PEM, DER, PKCS#7 or PKCS#12 format": indent(to_pem([ROOT]), "# ").encode(),
    "contains a private key, but no certificate": KEY_DER,
    r"contains a certificate signing request \(CSR\), but no certificate": CSR_DER,
    "is incomplete": ROOT.public_bytes(Encoding.DER)[:-9],
    "contains an incomplete certificate": to_pem([ROOT])[:-100].encode(),
    "is a PKCS#12 keystore that is protected by a password": PROTECTED_KEYSTORE,
    "is a Java keystore": bytes.fromhex("feedfeed00000002"),
    "is a ZIP or gzip archive": b"PK\x03\x04",
}


def credentials(**files):
    return server_tls.build_tls_credentials(Flags(), TlsConfig(**files))


def client_ca_context(path):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    credentials(client_ca_file=path).load_client_cas_into(context)
    return context


CA_OPTIONS = {
    "--client.tls-ca-file": lambda path: (
        build_connection_settings(AgentFlags(tls_ca_file=str(path)), AGENT_ENVIRON).tls
    ),
    "ca_bundle": lambda path: transport._load_trusted_roots(IssuerConfig(name="ca", ca_dir_url="", ca_bundle=path), {}),
    "LEGO_CA_CERTIFICATES": lambda path: transport._load_trusted_roots(
        IssuerConfig(name="ca", ca_dir_url=""), {"LEGO_CA_CERTIFICATES": str(path)}
    ),
    "ui.oidc.ca_file": lambda path: create_provider_tls_context(OidcConfig(issuer_url="", client_id="", ca_file=path)),
    "storage.vault.ca_file": lambda path: create_client_tls_context(readers.read_ca_file_path(str(path))),
    "tls.client_ca_file": client_ca_context,
}
KEY_PAIR_OPTIONS = {
    "tls.cert_file": lambda chain, key: server_tls.create_server_ssl_context(
        credentials(cert_file=chain, key_file=key)
    ),
    "--server.tls-cert-file": lambda chain, key: metrics_server._create_metrics_tls_context(
        AgentFlags(tls_cert_file=str(chain), tls_key_file=str(key))
    ),
    "--client.tls-cert-file": lambda chain, key: (
        build_connection_settings(AgentFlags(client_cert_file=str(chain), client_key_file=str(key)), AGENT_ENVIRON).tls
    ),
}


@pytest.fixture(autouse=True)
def without_system_roots(monkeypatch):
    """Loading the system's roots would take most of the time."""
    monkeypatch.setattr(ssl.SSLContext, "load_default_certs", lambda *_: None)


def saved(folder, name, content):
    path = folder / name.replace("/", "-")
    path.write_bytes(content)
    return path


def handshake(context):
    """Connect a context to a peer that trusts only the root and requires a certificate. Raises ssl.SSLError."""
    context_is_server = context.protocol == ssl.PROTOCOL_TLS_SERVER
    peer = create_unverified_tls_context() if context_is_server else ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ROOT_CA.configure_trust(peer)
    peer.verify_mode = ssl.CERT_REQUIRED
    if not context_is_server:
        ISSUED.configure_cert(peer)
        ROOT_CA.configure_trust(context)
    forward, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    name = None if context_is_server else "www.example.test"
    own_end = context.wrap_bio(back, forward, server_side=context_is_server, server_hostname=name)
    peer_end = peer.wrap_bio(forward, back, server_side=not context_is_server)
    for end in (own_end, peer_end) * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return x509.load_der_x509_certificate(peer_end.getpeercert(binary_form=True))


@pytest.mark.exhaustive
@pytest.mark.parametrize("option", CA_OPTIONS)
def test_ca_options_read_every_format_and_explain_unusable_files(option, tmp_path):
    for name, write in CERTIFICATE_FORMATS.items():
        context = CA_OPTIONS[option](saved(tmp_path, name, write([ROOT])))
        assert context.get_ca_certs(binary_form=True) == [ROOT.public_bytes(Encoding.DER)], name
    for number, (message, content) in enumerate(UNUSABLE_FILES.items()):
        with pytest.raises((ConfigInvalid, UnusableTlsFile, ValueError), match=message):
            CA_OPTIONS[option](saved(tmp_path, str(number), content))


@pytest.mark.exhaustive
@pytest.mark.parametrize("option", KEY_PAIR_OPTIONS)
def test_certificate_and_key_options_read_every_format_and_explain_unusable_files(option, tmp_path):
    load = KEY_PAIR_OPTIONS[option]
    chain = saved(tmp_path, "chain", to_pem([LEAF, INTERMEDIATE]).encode())
    key = saved(tmp_path, "key", KEY_PEM.encode())
    for name, write in CERTIFICATE_FORMATS.items():
        assert handshake(load(saved(tmp_path, name, write([LEAF, INTERMEDIATE])), key)) == LEAF, name
    for name, content in KEY_FORMATS.items():
        assert handshake(load(chain, saved(tmp_path, f"key {name}", content))) == LEAF, name
    keystore = tmp_path / "key PKCS#12"
    assert handshake(load(keystore, keystore)) == LEAF
    for number, (message, content) in enumerate(UNUSABLE_FILES.items()):
        with pytest.raises(ConfigInvalid, match=message):
            load(saved(tmp_path, str(number), content), key)
    with pytest.raises(ConfigInvalid, match=r"key.file.*contains a certificate, but no private key"):
        load(chain, saved(tmp_path, "swapped", chain.read_bytes()))
    with pytest.raises(ConfigInvalid, match="is not the private key of the certificate"):
        load(chain, saved(tmp_path, "other key", ROOT_CA.private_key_pem.bytes()))


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", CERTIFICATE_FORMATS)
def test_import_and_discovery_read_every_format(name, tmp_path):
    file = saved(tmp_path, "chain", CERTIFICATE_FORMATS[name]([LEAF, INTERMEDIATE]))
    saved(tmp_path, "key", KEY_FORMATS.get(name, KEY_DER))
    (imported,) = scan_for_certificates(tmp_path).by_names.values()
    assert (imported.certificate, imported.chain, imported.key) == (to_pem([LEAF]), to_pem([INTERMEDIATE]), KEY_PEM)
    (discovered,) = build_discovery_report_from_file(PkiFile.read(file), datetime.now(UTC)).report.found  # noqa: TID251
    assert discovered.certificate == to_pem([LEAF])


@pytest.mark.parametrize("name", [*TEXT_FORMATS, "DER"])
def test_uploaded_csr_is_read_in_every_format(name):
    content = TEXT_FORMATS[name](encode_pem_block("CERTIFICATE REQUEST", CSR_DER)) if name in TEXT_FORMATS else CSR_DER
    assert parse_csr(normalize_pasted_csr(base64.b64encode(content).decode())).der == CSR_DER


def test_pasted_text_that_is_no_complete_csr_is_explained():
    *lines, last_data_line, end = encode_pem_block("CERTIFICATE REQUEST", CSR_DER).splitlines(keepends=True)
    assert parse_csr(normalize_pasted_csr("".join([*lines, last_data_line]))).der == CSR_DER
    for text in ("".join(lines), "".join([*lines, end])):
        with pytest.raises(InvalidRequest, match="incomplete certificate signing request"):
            parse_csr(normalize_pasted_csr(text))
    with pytest.raises(InvalidRequest, match="contains a certificate, but no certificate signing request"):
        parse_csr(normalize_pasted_csr(to_pem([LEAF])))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "content",
    [
        PROTECTED_KEYSTORE,
        KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, PASSWORD),
        KEY.private_bytes(Encoding.DER, PrivateFormat.PKCS8, PASSWORD),
        KEY.private_bytes(Encoding.PEM, PrivateFormat.TraditionalOpenSSL, PASSWORD),
    ],
    ids=["PKCS#12", "PEM", "DER", "traditional PEM"],
)
def test_protected_key_is_read_with_its_password_or_after_the_advised_command(content, tmp_path):
    chain = saved(tmp_path, "chain", to_pem([LEAF, INTERMEDIATE]).encode())
    key = saved(tmp_path, "my key", content)
    assert PkiFile.read(key, password="secret").require_private_key().key.public_key() == KEY.public_key()
    with pytest.raises(PkiFileError, match="the given password is wrong"):
        PkiFile.read(key, password="other").require_private_key()
    assert not PkiFile(content, password="secret", decrypt=False).private_keys

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    with pytest.raises(UnusableTlsFile, match="protected by a password") as caught:
        load_certificate_and_key(context, chain, key)
    command = shlex.split(caught.value.reason.rpartition(": ")[2])
    subprocess.run([*command, "-passin", "pass:secret"], check=True, timeout=60)
    load_certificate_and_key(context, chain, command[-1])
    assert handshake(context) == LEAF


def test_file_above_the_limit_is_refused():
    assert "larger than the limit" in PkiFile(bytes(MAX_FILE_BYTES + 1)).explain_missing(PkiObjectKind.CERTIFICATE)


def mutated(content, rng):
    data = bytearray(content)
    for _ in range(rng.randint(1, 3)):
        start = rng.randrange(min(len(data), rng.choice((8, 200, len(data)))) or 1)
        data[start : start + rng.choice((0, 1, 1, 1, 5, len(data)))] = rng.randbytes(rng.choice((0, 1, 1, 1, 4)))
    return bytes(data)


@pytest.mark.exhaustive
@pytest.mark.parametrize("rounds", [1500, pytest.param(100_000, marks=pytest.mark.long)])
def test_damaged_files_never_raise_an_unexpected_error(rounds):
    rng = random.Random(1)
    samples = [write([LEAF, INTERMEDIATE]) for write in CERTIFICATE_FORMATS.values()]
    samples += [*KEY_FORMATS.values(), *UNUSABLE_FILES.values(), *[LEAF.public_bytes(Encoding.DER)] * 10]
    unreadable = 0
    for _ in range(rounds):
        content = mutated(rng.choice(samples), rng)
        file = PkiFile(content)
        if not any([file.certificates, file.private_keys, file.csrs, file.crls]):
            unreadable += 1
            assert file.explain_missing(PkiObjectKind.CERTIFICATE), content
        with suppress(PkiFileError):
            find_leaf_certificates(file)
    assert 0 < unreadable < rounds


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", sorted(CERTIFICATE_FORMATS.keys() - {"PKCS#12"}))
def test_cli_reads_the_same_certificates(tmp_path, name):
    path = str(saved(tmp_path, name, CERTIFICATE_FORMATS[name]([INTERMEDIATE, ROOT])))
    assert set(read_pem_blocks(path, "CERTIFICATE")) == {to_pem([ca]).strip() for ca in (INTERMEDIATE, ROOT)}
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    connection._load_ca_file(context, path)
    assert len(context.get_ca_certs()) == 2
    if "PKCS#7" in name:  # `issuer revoke` must not take a CA for the leaf
        with pytest.raises(InvalidInput, match="several certificates"):
            read_pem_blocks(path, "CERTIFICATE", needs_order=True)


@pytest.mark.exhaustive
def test_pkcs7_with_indefinite_lengths_is_read():
    start = bytes.fromhex("3080 06092a864886f70d010702 a080 3080 020101 3100 3080 06092a864886f70d010701 0000 a080")
    content = start + ROOT.public_bytes(Encoding.DER)
    assert PkiFile(content + bytes.fromhex("0000 3100 0000 0000 0000")).require_certificates() == [ROOT]
    assert not any(PkiFile(content[:end]).certificates for end in range(len(content)))


@pytest.mark.parametrize(
    ("trust_settings", "expected"),
    [
        ("300c a00a 06082b06010505070301", [ROOT]),  # openssl x509 -addreject serverAuth
        ("3012 a00a 06082b06010505070301 0c0141 040142", [ROOT]),  # with an alias and a key ID
        ("300c 300a 06082b06010505070301", [INTERMEDIATE, ROOT]),  # rejects nothing
        ("300c a00a 06082b0601", [ROOT]),  # damaged
        ("3018 300a 06082b06010505070301 a00a 06082b06010505070304", [INTERMEDIATE, ROOT]),  # rejects only email
    ],
)
def test_ca_bundle_of_an_issuer_gains_no_distrusted_ca(tmp_path, trust_settings, expected):
    marked = INTERMEDIATE.public_bytes(Encoding.DER) + bytes.fromhex(trust_settings)
    text = encode_pem_block("TRUSTED CERTIFICATE", marked) + to_pem([ROOT])
    (tmp_path / "ca.pem").write_text(text)
    assert stored_issuer._normalize_ca_bundle(text) == to_pem(expected)
    assert "\n".join(read_pem_blocks(str(tmp_path / "ca.pem"), "CERTIFICATE")) == to_pem(expected).strip()


@pytest.mark.parametrize("earlier_certificates", [[], [INTERMEDIATE]])
def test_utf16_without_a_byte_order_mark_is_refused_and_not_skipped(earlier_certificates):
    with pytest.raises(PkiFileError, match="Save the file as UTF-8"):
        PkiFile(to_pem(earlier_certificates).encode() + to_pem([ROOT]).encode("utf-16-le")).require_certificates()
