"""Resolves the servers' URLs, API token and TLS settings from flags, variables, files and systemd credentials.

Next to the certificates, the agent stores the URLs of all nodes and its renewed token. With the URLs, a host can start
while the node that it was set up with is down. Those nodes must authenticate by TLS, like the configured ones.

The configured token is never overwritten: its file may be read-only or shared. The renewed token is encrypted with the
configured token. A copy of the folder therefore grants no access, and configuring a new token replaces all earlier
ones.
"""

from __future__ import annotations

import base64
import json
import os
import re
import ssl
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import attrs
import structlog
from cryptography import x509
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from acme_manager.agent.files.folders import locked, make_folder, write_whole
from acme_manager.agent.files.layout import NODES, TOKENS
from acme_manager.agent.flags import DEFAULT_URL, ClientFlags
from acme_manager.agent.server.client import WRONG_KEY, Access, Manager, ManagerRefused, ManagerUnavailable
from acme_manager.config import readers
from acme_manager.domain.keys import PIN, pin_of, spki
from acme_manager.domain.sanitize import unwrapped
from acme_manager.errors import Complaint, ConfigInvalid, wrong_setting
from acme_manager.net.proxy_config import ProxyUnusable, proxy_for
from acme_manager.net.tls import any_server, client_tls, state_of_trust
from acme_manager.net.tls_files import UnusableTlsFile, load_certificate_and_key
from acme_manager.util.files import read_value

_log = structlog.get_logger(__name__)
CREDENTIAL = "acme-manager-token"  # the systemd credential with the token (`LoadCredential=`)

_PIN = "-client.tls-pinned-key"
_BASE64 = re.compile(r"[A-Za-z0-9+/]+={0,2}")


def access(flags: ClientFlags, environ: Mapping[str, str]) -> Access:
    """Return the servers' URLs, the administrator's token and the TLS settings. Raises ConfigInvalid."""
    urls = _urls(flags, environ)
    token, remedy = _token(flags, environ)
    if flags.tls_pinned_key and any(url.startswith("http:") for url in urls):
        raise _wrong(_PIN, "needs a server URL with https://, because the server's key can't be verified without TLS")
    return Access(
        urls=_reachable(urls, environ),
        token=token,
        remedy=remedy,
        tls=_tls(flags),
        environ=environ,
        verified=not flags.tls_skip_verify,
        client_certificate_file=flags.client_cert_file,
    )


def access_for_code(url: str, flags: ClientFlags, tokens: Sequence[str], environ: Mapping[str, str]) -> Access:
    """Return the connection settings for `setup`, with the TLS settings in `flags`. Raises ConfigInvalid."""
    token, *fallback_tokens = tokens or ("",)
    return Access(
        urls=_reachable((url,), environ),
        token=token,
        earlier=tuple(fallback_tokens),
        tls=_tls(flags),
        environ=environ,
        client_certificate_file=flags.client_cert_file,
        for_setup=True,
    )


def _urls(flags: ClientFlags, environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the servers' URLs. As in the Go original, the variable applies only while the flag has its default."""
    setting = "-client.manager-url"
    url_list = flags.manager_url
    if url_list == DEFAULT_URL:
        from_environment = environ.get("ACME_MANAGER_URL", "").strip()
        if from_environment:
            setting = "ACME_MANAGER_URL"
            url_list = from_environment
    try:
        urls = tuple(readers.http_url(url.strip()) for url in url_list.split(",") if url.strip())
    except ValueError as error:
        raise _wrong(setting, str(error)) from None
    if not urls:
        raise _wrong(setting, f"is empty: it must be a URL like {DEFAULT_URL}")
    if not all(url.endswith("/api/v1") for url in urls):
        raise _wrong(setting, "must end with /api/v1")  # don't quote the URL: its end may be secret
    return urls


def _reachable(urls: tuple[str, ...], environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the URLs. Raises ConfigInvalid if the environment specifies an unusable proxy for each of them."""
    first_error = None
    for url in urls:
        try:
            proxy_for(url, environ)
        except ProxyUnusable as error:
            first_error = first_error or Complaint(error.variable, error.why)
        else:
            return urls
    raise ConfigInvalid("environment", [first_error] if first_error else [])


def _token(flags: ClientFlags, environ: Mapping[str, str]) -> tuple[str, str]:
    """Return the API token, and advice on how to replace it.

    The sources are tried in this order: flag, file, systemd credential, environment variable.
    """
    restart_advice = "replace the token there, and restart the agent if it is running"
    if flags.manager_token:
        token = _checked("-client.manager-token", "its value", flags.manager_token)
        return token, f"the token is from -client.manager-token: {restart_advice}"
    folder = environ.get("CREDENTIALS_DIRECTORY", "")
    credential = Path(folder) / CREDENTIAL if folder else None
    has_credential = credential is not None and credential.exists()
    # The unit names the file. An agent that may not read it (`User=`), or has another credential, has systemd's copy.
    file = Path(flags.token_file)
    if flags.token_file and (not has_credential or (os.access(file, os.R_OK) and file.stat().st_size > 0)):
        token = _content("-client.token-file", file)
        return token, (
            f"the token is read from {flags.token_file}: write a valid token to that file, and the next run uses it"
        )
    if credential is not None and has_credential:
        token = _content("CREDENTIALS_DIRECTORY", credential)
        return token, (
            f"the token is from the systemd credential {CREDENTIAL}, whose file is set by LoadCredential= in the "
            f"agent's unit: {restart_advice}"
        )
    if not environ.get("ACME_MANAGER_TOKEN", "").strip():
        raise _wrong(
            "-client.token-file",
            f"no token: set this flag to a file, set ACME_MANAGER_TOKEN, or load the systemd credential {CREDENTIAL}",
        )
    token = _checked("ACME_MANAGER_TOKEN", "its value", environ["ACME_MANAGER_TOKEN"])
    return token, f"the token is from ACME_MANAGER_TOKEN: {restart_advice}"


def _content(where: str, path: Path) -> str:
    try:
        text = read_value(path)
    except ValueError as error:
        raise _wrong(where, f"{path} can't be read: {error}") from None
    if not text:
        raise _wrong(where, f"{path} is empty")
    return _checked(where, str(path), text)


def _checked(where: str, source: str, text: str) -> str:
    """Extract the token from text as users save and paste it. Raises ConfigInvalid, which never quotes the token."""
    token = unwrapped(text)
    stripped = text.strip()
    if _BASE64.fullmatch(token):
        return token
    if stripped.isascii() and stripped.isprintable() and " " not in stripped:
        return stripped  # the server reports why it is invalid
    invalid_character = next((character for character in token if not _BASE64.fullmatch(character)), "=")
    problem = (
        "more than one token"
        if invalid_character == "="
        else f"the character U+{ord(invalid_character):04X}, which is not valid in a token"
    )
    raise _wrong(where, f"{source} can't be used: it contains {problem}. Copy the token again")


def _tls(flags: ClientFlags) -> ssl.SSLContext:
    return _context(flags, state_of_trust(flags.tls_ca_file, flags.client_cert_file, flags.client_key_file))


@lru_cache(1)  # building a context takes longer than the rest of an idle run
def _context(flags: ClientFlags, _files: tuple[object, ...]) -> ssl.SSLContext:
    if flags.tls_skip_verify:  # as in the Go original, files that can't be used are no error then
        context = client_tls()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        with suppress(OSError):
            load_certificate_and_key(context, flags.client_cert_file, flags.client_key_file)
        return context
    context = _trust(flags)
    if bool(flags.client_cert_file) != bool(flags.client_key_file):
        raise _wrong("-client.tls-cert-file", "must be given together with -client.tls-key-file")
    if flags.client_cert_file:
        try:
            load_certificate_and_key(context, flags.client_cert_file, flags.client_key_file)
        except UnusableTlsFile as error:
            flag = "-client.tls-cert-file" if error.path == flags.client_cert_file else "-client.tls-key-file"
            raise wrong_setting(flag, str(error)) from None
    return context


def _trust(flags: ClientFlags) -> ssl.SSLContext:
    """Return a context that verifies the server by its pinned key if one is given, otherwise by its CA."""
    if flags.tls_pinned_key:
        try:
            return pinned_context(read_pins(flags.tls_pinned_key))
        except ValueError as error:
            raise _wrong(_PIN, str(error)) from None
    try:
        context = client_tls(flags.tls_ca_file or None)
    except UnusableTlsFile as error:
        raise wrong_setting("-client.tls-ca-file", str(error)) from None
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    return context


_BETWEEN = re.compile(r"[\s,;]+")
_HASH = re.compile(r"[A-Za-z0-9+/]{43}=")


def read_pins(text: str) -> Collection[str]:
    """Read one key or several, separated as in curl or by commas. Raises ValueError."""
    digests = [pin.removeprefix(PIN) for pin in _BETWEEN.split(text.strip().strip("\"'")) if pin]
    if not digests or not all(map(_HASH.fullmatch, digests)):
        raise ValueError(
            f"must be {PIN} followed by a SHA-256 hash in base64, as printed by `acme-manager-server init`"
        )
    return frozenset(PIN + digest for digest in digests)


def pinned_context(pins: Collection[str]) -> ssl.SSLContext:
    """Return a context that accepts only servers with one of these keys. Nothing is sent to any other."""

    class PinVerifyingSslObject(ssl.SSLObject):
        def do_handshake(self) -> None:
            super().do_handshake()
            certificate_der = self.getpeercert(binary_form=True)
            assert certificate_der is not None, "a server shows a certificate in every handshake"
            key = pin_of(spki(x509.load_der_x509_certificate(certificate_der)))
            if key not in pins:
                error = ssl.SSLCertVerificationError("the server's public key does not match the pinned key")
                error.verify_code = WRONG_KEY
                error.verify_message = f"the server's key is {key}, which is not the pinned key"
                raise error

    context = any_server()
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.sslobject_class = PinVerifyingSslObject
    return context


def _wrong(where: str, message: str) -> ConfigInvalid:
    return ConfigInvalid("command line" if where.startswith("-") else "environment", [Complaint(where, message)])


_NONCE = 12
_MOST = 16  # one per configured token, for agents that share the folder


@attrs.define(eq=False, repr=False)
class RenewedToken:
    """Renews the configured API token and stores its successors. Call `list_tokens` and `save` in a thread."""

    _unsaved: dict[str, tuple[str, ...]] = attrs.field(factory=dict, init=False)
    """Renewed tokens that are not written to disk yet, by configured token."""

    def tokens(self, folder: Path | None, given: str) -> tuple[str, ...]:
        """Return the tokens to try, newest first: a server whose storage was rolled back knows only an older token."""
        return *(self._unsaved.get(given) or _read(folder, given)), given

    async def renew(self, manager: Manager) -> None:
        """Renew the token if the server has asked for it. After a failure, the next run retries."""
        if not manager.renewal_due:
            return
        current_token = manager.tokens[0]
        configured_token = manager.tokens[-1]
        try:
            new_token = await manager.renew_token()
        except (ManagerUnavailable, ManagerRefused) as error:
            _log.warning(
                "the API token could not be renewed, the next run retries. If this repeats, fix the cause in the err "
                "field before the token expires",
                err=str(error),
            )
            return
        if new_token != current_token:
            self._unsaved[configured_token] = (
                (new_token,) if current_token == configured_token else (new_token, current_token)
            )

    def save(self, folder: Path | None) -> str:
        """Write the unsaved tokens to disk. Return an error message, or "" on success."""
        for configured_token, tokens in tuple(self._unsaved.items()):
            if folder is None:
                return (
                    "the renewed API token will be lost when the agent stops: set certificate_dir in 'common', where "
                    "the agent stores the token"
                )
            try:
                _write(folder, configured_token, tokens)
            except OSError as error:
                reason = f"{error.filename or folder}: {error.strerror}"
                return f"the renewed API token will be lost when the agent stops, because it can't be saved: {reason}"
            del self._unsaved[configured_token]
            _log.info("API token renewed")
        return ""


def _read(folder: Path | None, given: str) -> tuple[str, ...]:
    """Return the renewed tokens that are stored for a configured token."""
    try:
        lines = (folder / TOKENS).read_text().splitlines() if folder else []
    except (OSError, UnicodeDecodeError):
        return ()
    for line in lines:
        tokens = _opened(line, given)
        if tokens:
            return tokens
    return ()


def _write(folder: Path, given: str, tokens: tuple[str, ...]) -> None:
    """Store renewed tokens, replacing those of the same configured token. Raises OSError."""
    make_folder(folder, None)
    with locked(folder):
        file = folder / TOKENS
        nonce = os.urandom(_NONCE)
        existing_lines = file.read_text(errors="replace").splitlines() if file.exists() else []
        other_lines = [line for line in existing_lines if not _opened(line, given)]
        encrypted = nonce + _cipher(given).encrypt(nonce, " ".join(tokens).encode(), None)
        write_whole(file, "\n".join([base64.b64encode(encrypted).decode(), *other_lines[: _MOST - 1], ""]))


def _opened(line: str, given: str) -> tuple[str, ...]:
    """Return the tokens in a line, or none if the line was encrypted with another configured token."""
    with suppress(InvalidTag, ValueError):
        encrypted = base64.b64decode(line, validate=True)
        return tuple(_cipher(given).decrypt(encrypted[:_NONCE], encrypted[_NONCE:], None).decode().split())
    return ()


@lru_cache(4)
def _cipher(given: str) -> AESGCM:
    derived = HKDF(hashes.SHA256(), 32, salt=None, info=b"acme-manager renewed token").derive(given.encode())
    return AESGCM(derived)


def with_others(folder: Path | None, configured: Sequence[str]) -> tuple[str, ...]:
    """Return the configured URLs, followed by the saved URLs of the cluster's nodes. This function blocks."""
    return tuple(dict.fromkeys((*configured, *_nodes_of(folder, configured[0]))))


def note_nodes(folder: Path | None, manager: Manager) -> None:
    """Save the node URLs that the server announced, replacing the earlier list. This function blocks."""
    if folder is None or manager.nodes is None or _nodes_of(folder, manager.configured) == manager.nodes:
        return
    try:
        make_folder(folder, None)
        write_whole(folder / NODES, json.dumps({"of": manager.configured, "nodes": manager.nodes}))
        _log.info("saved the URLs of the cluster's nodes for failover", nodes=manager.nodes)
    except OSError as error:  # the next run tries again
        _log.warning(
            "the URLs of the cluster's nodes could not be saved for failover, the next run retries. If this repeats, "
            "fix the cause in the err field",
            err=str(error),
        )


def _nodes_of(folder: Path | None, configured: str) -> tuple[str, ...]:
    """Return the saved node URLs; none if they were saved while another server URL was configured."""
    try:
        record = json.loads((folder / NODES).read_text()) if folder else {}
        return tuple(map(readers.http_url, record["nodes"])) if record["of"] == configured else ()
    except (OSError, ValueError, LookupError, TypeError):
        return ()
