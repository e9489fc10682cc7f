"""Files as CAs and Windows deliver them, and the limits of an upload."""

import io
import zipfile

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat, pkcs7

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.chain import PemBundle, build_pkcs12
from acme_manager.server.services.features.imports import uploads
from acme_manager.server.services.features.imports.uploads import UploadedFile, UploadReader
from tests.fakes.hierarchy import LEAF_KEY
from tests.fakes.offline_ca import CA_BUNDLE, sign_csr
from tests.support.expected_errors import raises_invalid_field
from tests.unit.server.services.features.imports.buyer import OWN_CSR, OWN_KEY

PASSWORD = "pässword"
LEAF = sign_csr(OWN_CSR)
CERTIFICATES = x509.load_pem_x509_certificates(LEAF + CA_BUNDLE)
BUNDLE = PemBundle(certificate=LEAF.decode(), chain=CA_BUNDLE.decode(), key=OWN_KEY.decode())
ENCRYPTED_KEY = LEAF_KEY.private_bytes(Encoding.DER, PrivateFormat.PKCS8, BestAvailableEncryption(PASSWORD.encode()))


@pytest.fixture
def key_reader_in_process():
    """Override the fixture of all unit tests, so that these tests run the real program."""


def make_zip(members, method=zipfile.ZIP_DEFLATED):
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", method) as archive:
        for name, content in members.items():
            archive.writestr(name, content)
    return buffer.getvalue()


async def read(*contents, password=PASSWORD):
    return await UploadReader().read([UploadedFile("upload", content) for content in contents], password)


DELIVERIES = {
    "PowerShell": lambda: [(CA_BUNDLE + OWN_KEY + LEAF).decode().replace("\n", "\r\n").encode("utf-16")],
    "AD CS": lambda: [ENCRYPTED_KEY, pkcs7.serialize_certificates(CERTIFICATES, Encoding.DER)],
    "Windows export": lambda: [build_pkcs12(BUNDLE, "shop", PASSWORD, legacy=True)],
    "ZIP": lambda: [
        make_zip({"iis/": "", "iis/a.pfx": build_pkcs12(BUNDLE, "shop", PASSWORD), "a.crt": LEAF, "README": "Thanks"})
    ],
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("delivery", DELIVERIES)
async def test_every_delivery_gives_the_same_certificates_and_key(delivery):
    upload = await read(*DELIVERIES[delivery]())
    assert sorted(upload.certificates, key=CERTIFICATES.index) == CERTIFICATES
    assert list(upload.private_keys.values()) == [OWN_KEY.decode()]
    assert upload.skipped_files == (["README in upload"] if delivery == "ZIP" else [])


UNUSABLE_FILES = {
    "contain no certificate": [],
    "is empty": [LEAF, b""],
    "signing request": [OWN_CSR.encode()],
    "incomplete certificate": [CA_BUNDLE + LEAF[:300]],
    "damaged": [make_zip({"a.crt": LEAF})[:-30]],
    "Nginx.zip in upload is a ZIP": [make_zip({"README": "Thanks", "Nginx.zip": make_zip({"a.crt": LEAF})})],
    "a.crt in upload contains an incomplete": [make_zip({"a.crt": LEAF[:300]})],
    "unsupported way": [make_zip({"a.crt": LEAF}, zipfile.ZIP_BZIP2)],
    "after unpacking": [make_zip({"large": bytes(2_000_000)})],
    "limited to 50 files": [make_zip({str(number): "" for number in range(51)})],
}


@pytest.mark.parametrize("message", UNUSABLE_FILES)
async def test_unusable_file_is_refused_with_the_reason(message):
    with pytest.raises(InvalidRequest, match=message):
        await read(*UNUSABLE_FILES[message])


@pytest.mark.exhaustive
async def test_wrong_password_is_not_quoted():
    with raises_invalid_field("password") as raised:
        await read(LEAF, ENCRYPTED_KEY, password="mistyped")
    assert raised.value.where == "password"
    assert "mistyped" not in str(raised.value)


@pytest.mark.exhaustive
async def test_decryption_with_billions_of_rounds_is_stopped(monkeypatch):
    monkeypatch.setattr(uploads, "MAX_DECRYPTION_CPU_SECONDS", 1)
    pbkdf2_oid = bytes.fromhex("06092a864886f70d01050c")
    salt_at = ENCRYPTED_KEY.index(pbkdf2_oid) + len(pbkdf2_oid) + 2
    salt_length = ENCRYPTED_KEY[salt_at + 1]
    # The number of rounds grows from two to four bytes, at the expense of the salt.
    parameters = bytes([4, salt_length - 2]) + bytes(salt_length - 2) + bytes.fromhex("02047fffffff")
    with pytest.raises(InvalidRequest, match="limits for time and memory"):
        await read(LEAF, ENCRYPTED_KEY[:salt_at] + parameters + ENCRYPTED_KEY[salt_at + len(parameters) :])


async def test_inner_archive_beside_a_certificate_is_skipped():
    upload = await read(make_zip({"a.crt": LEAF, "guide.docx": make_zip({"text": ""})}))
    assert upload.skipped_files == ["guide.docx in upload"]
