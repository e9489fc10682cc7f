"""Reads the certificates and private keys in uploaded files and ZIP archives, with bounded time and memory."""

from __future__ import annotations

import io
import os
import subprocess
import sys
import warnings
import zipfile
import zlib
from collections.abc import Iterator, Mapping, Sequence

import attrs
import msgspec
import trio
from cryptography import x509

from acme_manager.common.errors import InvalidRequest, NodeBusy
from acme_manager.common.portable.pki_blocks import PkiObjectKind
from acme_manager.common.util import pki_key_reader
from acme_manager.common.util.concurrency import compute_in_thread, raise_on_timeout
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.common.util.pki_key_reader import FileContents, KeyReaderRequest, read_file_contents
from acme_manager.domain.limits.sizes import (
    KIB,
    MAX_IMPORTED_CERTIFICATES,
    MAX_IMPORTED_FILES,
    MAX_UNPACKED_IMPORT_BYTES,
    truncate_text,
)

MAX_DECRYPTION_CPU_SECONDS = 10
_DECRYPTION_TIMEOUT_SECONDS = 60.0
_MAX_CONCURRENT_DECRYPTIONS = 2
_MAX_FILE_NAME_CHARACTERS = 200
_ZIP_MAGIC = b"PK\x03\x04"
_ZIP_METHODS = (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED)  # the library unpacks the other methods without a size limit
_ZIP_ERRORS = (zipfile.BadZipFile, zlib.error, EOFError, OSError, OverflowError, RuntimeError, ValueError)


def _clean_file_name(name: str) -> str:
    return "".join(filter(str.isprintable, truncate_text(name, _MAX_FILE_NAME_CHARACTERS))) or "the file"


@attrs.frozen
class UploadedFile:
    """A file from a user. Its name is used only in messages."""

    name: str = attrs.field(converter=_clean_file_name)
    content: bytes = attrs.field(repr=False)
    is_from_archive: bool = False


@attrs.frozen(kw_only=True)
class Upload:
    """The contents of all files of one import."""

    certificates: Sequence[x509.Certificate]
    private_keys: Mapping[bytes, str] = attrs.field(repr=False)  # PEM, by `encode_public_key_info`
    skipped_files: Sequence[str]  # the files in archives that contain neither


class UploadReader:
    """Reads uploads. Private keys are read by a separate process: see util/pki_key_reader.py."""

    def __init__(self) -> None:
        self._process_slots = trio.CapacityLimiter(_MAX_CONCURRENT_DECRYPTIONS)

    async def read(self, files: Sequence[UploadedFile], password: str) -> Upload:
        """Return the contents of the files. Raises InvalidRequest if any file is unusable, and NodeBusy."""
        contents, files_with_keys, skipped_files = await compute_in_thread(_read_public_files, files)
        if files_with_keys:
            busy = NodeBusy("too many files are being decrypted: repeat the import in a minute")
            with raise_on_timeout(_DECRYPTION_TIMEOUT_SECONDS, busy):
                await self._process_slots.acquire()
            try:
                contents += await trio.to_thread.run_sync(_run_key_reader, files_with_keys, password)
            finally:
                self._process_slots.release()
        for file in contents:
            _check_file_is_readable(file, has_password=bool(password))
        if not any(file.certificates for file in contents):
            for file in skipped_files:  # such as an archive inside the archive
                _check_file_is_readable(file, has_password=bool(password))
        return Upload(
            certificates=await compute_in_thread(_collect_certificates, contents),
            private_keys={public_key: pem for file in contents for public_key, pem in file.private_keys.items()},
            skipped_files=[file.name for file in skipped_files],
        )


def _read_public_files(
    files: Sequence[UploadedFile],
) -> tuple[list[FileContents], list[UploadedFile], list[FileContents]]:
    """Return the contents of the files without keys, the files that may have keys, and the skipped files."""
    contents = []
    files_with_keys = []
    skipped_files = []
    for file in _unpack_within_limits(files):
        parsed = PkiFile(file.content, name=file.name)
        if parsed.may_contain_private_key:
            files_with_keys.append(file)
        elif parsed.certificates:
            contents.append(read_file_contents(file.name, parsed))
        elif file.is_from_archive:  # CAs add instructions, and the CSR
            skipped_files.append(read_file_contents(file.name, parsed))
        else:
            raise InvalidRequest(f"{file.name} {parsed.explain_missing(PkiObjectKind.CERTIFICATE)}", "files")
    return contents, files_with_keys, skipped_files


def _unpack_within_limits(files: Sequence[UploadedFile]) -> Iterator[UploadedFile]:
    total_bytes = 0
    unpacked = (member for file in files for member in _unpack(file))
    for number, file in enumerate(unpacked, 1):
        total_bytes += len(file.content)
        if max(number, len(files)) > MAX_IMPORTED_FILES or total_bytes > MAX_UNPACKED_IMPORT_BYTES:
            raise InvalidRequest(
                f"an import is limited to {MAX_IMPORTED_FILES} files and {MAX_UNPACKED_IMPORT_BYTES // KIB} KiB after "
                "unpacking: send only the certificate, its chain and its key",
                "files",
            )
        yield file


def _unpack(file: UploadedFile) -> Iterator[UploadedFile]:
    """Yield the members of a ZIP archive, or else the file itself."""
    if not file.content.startswith(_ZIP_MAGIC):
        yield file
        return
    unreadable = InvalidRequest(
        f"{file.name} is a ZIP archive that is damaged, encrypted or compressed in an unsupported way. Unpack the "
        "archive, and import the files that it contains",
        "files",
    )
    try:
        with zipfile.ZipFile(io.BytesIO(file.content)) as archive:
            for member in archive.infolist():
                if member.filename.endswith("/") or member.filename.startswith("__MACOSX/"):
                    continue
                if member.compress_type not in _ZIP_METHODS:
                    raise unreadable
                with archive.open(member) as stream:
                    content = stream.read(MAX_UNPACKED_IMPORT_BYTES + 1)
                yield UploadedFile(f"{member.filename} in {file.name}", content, is_from_archive=True)
    except _ZIP_ERRORS as error:
        raise unreadable from error


def _run_key_reader(files: Sequence[UploadedFile], password: str) -> list[FileContents]:
    request = KeyReaderRequest([(file.name, file.content) for file in files], password, MAX_DECRYPTION_CPU_SECONDS)
    try:
        completed = subprocess.run(
            [sys.executable, "-P", "-m", pki_key_reader.__name__],
            input=msgspec.json.encode(request),
            capture_output=True,
            env={"PYTHONPATH": os.pathsep.join(sys.path)},
            timeout=_DECRYPTION_TIMEOUT_SECONDS,
            check=True,
        )
    except subprocess.SubprocessError:  # the exception has the program's output, which may contain keys
        raise InvalidRequest(
            "the private key can't be read within the limits for time and memory. Upload only the key of this "
            "certificate, exported with the default encryption settings or without a password",
            "files",
        ) from None
    return msgspec.json.decode(completed.stdout, type=list[FileContents])


def _check_file_is_readable(file: FileContents, *, has_password: bool) -> None:
    if file.needs_password and not has_password:
        raise InvalidRequest(f"{file.name} is protected by a password, but no password was given", "password")
    if file.problem:
        raise InvalidRequest(f"{file.name} {file.problem}", "password" if file.needs_password else "files")


def _collect_certificates(contents: Sequence[FileContents]) -> Sequence[x509.Certificate]:
    pem = "".join(file.certificates for file in contents)
    if not pem:
        raise InvalidRequest("the files contain no certificate: add the file that the CA has returned", "files")
    with warnings.catch_warnings(action="ignore"):  # about the negative serial numbers of old roots
        certificates = list(dict.fromkeys(x509.load_pem_x509_certificates(pem.encode())))
    if len(certificates) > MAX_IMPORTED_CERTIFICATES:
        raise InvalidRequest(
            f"the files contain {len(certificates)} certificates, and at most {MAX_IMPORTED_CERTIFICATES} are allowed: "
            "send only one certificate and its chain",
            "files",
        )
    return certificates
