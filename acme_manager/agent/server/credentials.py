"""Access to the servers: URLs, token and TLS, from flags, variables, files and systemd's credentials.

Beside the certificates, the agent keeps the addresses of all nodes, and its renewed token. With the addresses, a host
can start while the node is off that it was set up with. Whoever answers there still has to prove by TLS to be the
server, as at the configured addresses.

An administrator's token stays where they have put it: the file may be read-only, and others may use it. What it was
renewed to is encrypted with it. So a copy of the folder lets nobody in, and a new token takes the place of all earlier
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
CREDENTIAL = "acme-manager-token"  # systemd's, which contains our token (`LoadCredential=` in the unit)

_PIN = "-client.tls-pinned-key"
_BASE64 = re.compile(r"[A-Za-z0-9+/]+={0,2}")


def access(flags: ClientFlags, environ: Mapping[str, str]) -> Access:
    """Return the servers' URLs, the administrator's token and the TLS settings. Raises ConfigInvalid."""
    urls, (token, remedy) = _urls(flags, environ), _token(flags, environ)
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
    """Return how `setup` reaches the server, with the TLS settings in `flags`. Raises ConfigInvalid."""
    token, *earlier = tokens or ("",)
    return Access(
        urls=_reachable((url,), environ),
        token=token,
        earlier=tuple(earlier),
        tls=_tls(flags),
        environ=environ,
        client_certificate_file=flags.client_cert_file,
        for_setup=True,
    )


def _urls(flags: ClientFlags, environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the servers' URLs. As in the Go original, the variable applies only while the flag has its default."""
    where, given = "-client.manager-url", flags.manager_url
    if given == DEFAULT_URL and (named := environ.get("ACME_MANAGER_URL", "").strip()):
        where, given = "ACME_MANAGER_URL", named
    try:
        urls = tuple(readers.http_url(one.strip()) for one in given.split(",") if one.strip())
    except ValueError as error:
        raise _wrong(where, str(error)) from None
    if not urls:
        raise _wrong(where, f"is empty: it must be a URL like {DEFAULT_URL}")
    if not all(url.endswith("/api/v1") for url in urls):
        raise _wrong(where, "must end with /api/v1")  # what follows instead may be secret
    return urls


def _reachable(urls: tuple[str, ...], environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the URLs. Raises ConfigInvalid if the environment specifies an unusable proxy for each of them."""
    trouble = None
    for url in urls:
        try:
            proxy_for(url, environ)
        except ProxyUnusable as error:
            trouble = trouble or Complaint(error.variable, error.why)
        else:
            return urls
    raise ConfigInvalid("environment", [trouble] if trouble else [])


def _token(flags: ClientFlags, environ: Mapping[str, str]) -> tuple[str, str]:
    """Return the first token found in: flag, file, systemd's credential, variable; and what to do with a new one."""
    restart = "replace the token there, and restart the agent if it is running"
    if flags.manager_token:
        token = _checked("-client.manager-token", "its value", flags.manager_token)
        return token, f"the token is from -client.manager-token: {restart}"
    folder = environ.get("CREDENTIALS_DIRECTORY", "")
    credential = Path(folder) / CREDENTIAL if folder else None
    copied = credential is not None and credential.exists()
    # The unit names the file. An agent that may not read it (`User=`), or has another credential, has systemd's copy.
    file = Path(flags.token_file)
    if flags.token_file and (not copied or (os.access(file, os.R_OK) and file.stat().st_size > 0)):
        token = _content("-client.token-file", file)
        return token, (
            f"the token is read from {flags.token_file}: write a valid token to that file, and the next run uses it"
        )
    if credential is not None and copied:
        token = _content("CREDENTIALS_DIRECTORY", credential)
        return token, (
            f"the token is from the systemd credential {CREDENTIAL}, whose file is set by LoadCredential= in the "
            f"agent's unit: {restart}"
        )
    if not environ.get("ACME_MANAGER_TOKEN", "").strip():
        raise _wrong(
            "-client.token-file",
            f"no token: set this flag to a file, set ACME_MANAGER_TOKEN, or load the systemd credential {CREDENTIAL}",
        )
    token = _checked("ACME_MANAGER_TOKEN", "its value", environ["ACME_MANAGER_TOKEN"])
    return token, f"the token is from ACME_MANAGER_TOKEN: {restart}"


def _content(where: str, path: Path) -> str:
    try:
        text = read_value(path)
    except ValueError as error:
        raise _wrong(where, f"{path} can't be read: {error}") from None
    if not text:
        raise _wrong(where, f"{path} is empty")
    return _checked(where, str(path), text)


def _checked(where: str, source: str, text: str) -> str:
    """Return the token in a text as people save and paste it. Raises ConfigInvalid, whose message never quotes it."""
    token, plain = unwrapped(text), text.strip()
    if _BASE64.fullmatch(token):
        return token
    if plain.isascii() and plain.isprintable() and " " not in plain:
        return plain  # the server says what is wrong with it
    odd = next((one for one in token if not _BASE64.fullmatch(one)), "=")
    what = "more than one token" if odd == "=" else f"the character U+{ord(odd):04X}, which is not valid in a token"
    raise _wrong(where, f"{source} can't be used: it contains {what}. Copy the token again")


def _tls(flags: ClientFlags) -> ssl.SSLContext:
    return _context(flags, state_of_trust(flags.tls_ca_file, flags.client_cert_file, flags.client_key_file))


@lru_cache(1)  # it takes longer than the rest of a run in which nothing is to be done
def _context(flags: ClientFlags, _files: tuple[object, ...]) -> ssl.SSLContext:
    if flags.tls_skip_verify:  # as in the Go original, files that can't be used are no error then
        context = client_tls()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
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
    """Return a context that knows the server by its key, if that is given, else by its CA."""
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
    found = [one.removeprefix(PIN) for one in _BETWEEN.split(text.strip().strip("\"'")) if one]
    if not found or not all(map(_HASH.fullmatch, found)):
        raise ValueError(
            f"must be {PIN} followed by a SHA-256 hash in base64, as printed by `acme-manager-server init`"
        )
    return frozenset(PIN + one for one in found)


def pinned_context(pins: Collection[str]) -> ssl.SSLContext:
    """Return a context that accepts only servers with one of these keys. Nothing is sent to any other."""

    class Connection(ssl.SSLObject):
        def do_handshake(self) -> None:
            super().do_handshake()
            shown = self.getpeercert(binary_form=True)
            assert shown is not None, "a server shows a certificate in every handshake"
            key = pin_of(spki(x509.load_der_x509_certificate(shown)))
            if key not in pins:
                error = ssl.SSLCertVerificationError("the server's public key does not match the pinned key")
                error.verify_code, error.verify_message = (
                    WRONG_KEY,
                    (f"the server's key is {key}, which is not the pinned key"),
                )
                raise error

    context = any_server()
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.sslobject_class = Connection
    return context


def _wrong(where: str, message: str) -> ConfigInvalid:
    return ConfigInvalid("command line" if where.startswith("-") else "environment", [Complaint(where, message)])


_NONCE = 12  # bytes
_MOST = 16  # administrators' tokens of which a folder keeps the renewed one, for agents that share it


@attrs.define(eq=False, repr=False)
class RenewedToken:
    """What the administrator's token was renewed to. The files block: call what reads or writes them in a thread."""

    _unsaved: dict[str, tuple[str, ...]] = attrs.field(factory=dict, init=False)
    """What could not be written yet, by the administrator's token."""

    def tokens(self, folder: Path | None, given: str) -> tuple[str, ...]:
        """Return the tokens to try, the newest first: a server that has gone back in time knows only an older one."""
        return *(self._unsaved.get(given) or _read(folder, given)), given

    async def renew(self, manager: Manager) -> None:
        """Replace the token if the server says that it is time. If that fails, the next run tries it again."""
        if not manager.renewal_due:
            return
        sent, given = manager.tokens[0], manager.tokens[-1]
        try:
            new = await manager.renew_token()
        except (ManagerUnavailable, ManagerRefused) as error:
            _log.warning(
                "the API token could not be renewed, the next run retries. If this repeats, fix the cause in the err "
                "field before the token expires",
                err=str(error),
            )
            return
        if new != sent:
            self._unsaved[given] = (new,) if sent == given else (new, sent)

    def save(self, folder: Path | None) -> str:
        """Write what is not written yet, and return what is wrong with that."""
        for given, tokens in tuple(self._unsaved.items()):
            if folder is None:
                return (
                    "the renewed API token will be lost when the agent stops: set certificate_dir in 'common', where "
                    "the agent stores the token"
                )
            try:
                _write(folder, given, tokens)
            except OSError as error:
                why = f"{error.filename or folder}: {error.strerror}"
                return f"the renewed API token will be lost when the agent stops, because it can't be saved: {why}"
            del self._unsaved[given]
            _log.info("API token renewed")
        return ""


def _read(folder: Path | None, given: str) -> tuple[str, ...]:
    """Return the tokens that were kept for an administrator's."""
    try:
        lines = (folder / TOKENS).read_text().splitlines() if folder else []
    except (OSError, UnicodeDecodeError):
        return ()
    return next((tokens for line in lines if (tokens := _opened(line, given))), ())


def _write(folder: Path, given: str, tokens: tuple[str, ...]) -> None:
    """Keep tokens in place of those that were kept for the same administrator's. Raises OSError."""
    make_folder(folder, None)
    with locked(folder):
        file, nonce = folder / TOKENS, os.urandom(_NONCE)
        before = file.read_text(errors="replace").splitlines() if file.exists() else []
        others = [line for line in before if not _opened(line, given)]
        sealed = nonce + _cipher(given).encrypt(nonce, " ".join(tokens).encode(), None)
        write_whole(file, "\n".join([base64.b64encode(sealed).decode(), *others[: _MOST - 1], ""]))


def _opened(line: str, given: str) -> tuple[str, ...]:
    """Return the tokens in a line, if it was written for this administrator's."""
    with suppress(InvalidTag, ValueError):
        sealed = base64.b64decode(line, validate=True)
        return tuple(_cipher(given).decrypt(sealed[:_NONCE], sealed[_NONCE:], None).decode().split())
    return ()


@lru_cache(4)
def _cipher(given: str) -> AESGCM:
    derived = HKDF(hashes.SHA256(), 32, salt=None, info=b"acme-manager renewed token").derive(given.encode())
    return AESGCM(derived)


def with_others(folder: Path | None, configured: Sequence[str]) -> tuple[str, ...]:
    """Return the configured addresses, and after them those that the server there has told. It blocks."""
    return tuple(dict.fromkeys((*configured, *_nodes_of(folder, configured[0]))))


def note_nodes(folder: Path | None, manager: Manager) -> None:
    """Keep the addresses that the server has told, in place of those that it has told before. It blocks."""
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
    """Return what the server at this address has told; none if somebody has configured another since."""
    try:
        record = json.loads((folder / NODES).read_text()) if folder else {}
        return tuple(map(readers.http_url, record["nodes"])) if record["of"] == configured else ()
    except (OSError, ValueError, LookupError, TypeError):
        return ()
