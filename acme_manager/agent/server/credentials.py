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
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import attrs
import structlog
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from acme_manager.agent.files.folders import create_folder_with_parents, lock_folder, write_text_durably
from acme_manager.agent.files.layout import NODES_FILE_NAME, TOKENS_FILE_NAME
from acme_manager.agent.flags import DEFAULT_URL, AgentFlags
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.server.connection import ServerConnectionSettings
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.server.pinning import build_pinned_tls_context, parse_pinned_keys
from acme_manager.common.config import readers
from acme_manager.common.errors import ConfigInvalid, ValidationError, make_setting_error
from acme_manager.common.net.proxy_config import ProxyUnusable, select_proxy_for_url
from acme_manager.common.net.tls import (
    create_client_tls_context,
    get_trust_store_fingerprint,
)
from acme_manager.common.net.tls_files import UnusableTlsFile, load_certificate_and_key
from acme_manager.common.portable.server_url import API_PATH, normalize_server_url
from acme_manager.common.util.files import read_single_value_file
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.domain.text.sanitize import clean_pasted_secret

_log = structlog.get_logger(__name__)

# As systemd creates the state folder. `certificate_dir_perm` can open only the folder below it to a service.
_PARENT_FOLDER_MODE = 0o755
TOKEN_CREDENTIAL_NAME = "acme-manager-token"  # the systemd credential with the token (`LoadCredential=`)  # noqa: S105 not a secret

_PINNED_KEY_FLAG = "--client.tls-pinned-key"
_PINNED_KEY_VARIABLE = "ACME_MANAGER_PINNED_KEY"
_BASE64 = re.compile(r"[A-Za-z0-9+/]+={0,2}")


def apply_tls_variables(flags: AgentFlags, environ: Mapping[str, str]) -> AgentFlags:
    """Return the flags with the TLS variables of `acme-manager` as their defaults. Raises ConfigInvalid.

    A flag that says how to verify the server replaces both the pin and the CA file of the environment.
    """
    pin = environ.get(_PINNED_KEY_VARIABLE, "").strip()
    ca_file = environ.get("ACME_MANAGER_CA_FILE", "").strip()
    client_cert_file = environ.get("ACME_MANAGER_CLIENT_CERT_FILE", "").strip()
    if client_cert_file and not (flags.client_cert_file or flags.client_key_file):
        client_key_file = environ.get("ACME_MANAGER_CLIENT_KEY_FILE", "").strip() or client_cert_file
        flags = attrs.evolve(flags, client_cert_file=client_cert_file, client_key_file=client_key_file)
    if flags.tls_pinned_key or flags.tls_ca_file or flags.tls_skip_verify:
        return flags
    if pin and any(url.startswith("http:") for url in _resolve_server_urls(flags, environ)):
        # Unlike the flag, this is no error: earlier releases ignored the variable, and such an agent must still start.
        _log.warning("ACME_MANAGER_PINNED_KEY has no effect, because a server URL starts with http://. Use https://")
    elif pin:
        try:
            parse_pinned_keys(pin)
        except ValueError as error:
            raise _build_setting_error(_PINNED_KEY_VARIABLE, str(error)) from None
        return attrs.evolve(flags, tls_pinned_key=pin)
    return attrs.evolve(flags, tls_ca_file=ca_file)


def build_connection_settings(flags: AgentFlags, environ: Mapping[str, str]) -> ServerConnectionSettings:
    """Return the servers' URLs, the administrator's token and the TLS settings. Raises ConfigInvalid."""
    urls = _resolve_server_urls(flags, environ)
    token, remedy = _resolve_api_token(flags, environ)
    if flags.tls_pinned_key and any(url.startswith("http:") for url in urls):
        raise _build_setting_error(
            _PINNED_KEY_FLAG, "needs a server URL with https://, because the server's key can't be verified without TLS"
        )
    return ServerConnectionSettings(
        urls=_require_usable_proxy(urls, environ),
        token=token,
        token_advice=remedy,
        tls=_get_tls_context(flags),
        environ=environ,
        verifies_tls=not flags.tls_skip_verify,
        client_certificate_file=flags.client_cert_file,
    )


def load_connection_settings(
    flags: AgentFlags, environ: Mapping[str, str], folder: Path | None, token_store: RenewedTokenStore
) -> ServerConnectionSettings:
    """Return the settings with the nodes and the renewed token in the certificate folder. Raises ConfigInvalid."""
    settings = build_connection_settings(flags, environ)
    token, *earlier_tokens = token_store.list_tokens(folder, settings.token)
    urls = add_saved_node_urls(folder, settings.urls) if settings.verifies_tls else settings.urls
    return attrs.evolve(settings, token=token, fallback_tokens=tuple(earlier_tokens), urls=urls)


def build_enrollment_connection_settings(
    urls: tuple[str, ...], flags: AgentFlags, tokens: Sequence[str], environ: Mapping[str, str]
) -> ServerConnectionSettings:
    """Return the connection settings for `setup`, with the TLS settings in `flags`. Raises ConfigInvalid."""
    token, *fallback_tokens = tokens or ("",)
    return ServerConnectionSettings(
        urls=_require_usable_proxy(urls, environ),
        token=token,
        fallback_tokens=tuple(fallback_tokens),
        tls=_get_tls_context(flags),
        environ=environ,
        verifies_tls=not flags.tls_skip_verify,
        client_certificate_file=flags.client_cert_file,
        for_setup=True,
    )


def _resolve_server_urls(flags: AgentFlags, environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the servers' URLs. As in the Go original, the variable applies only while the flag has its default."""
    setting = "--client.manager-url"
    url_list = flags.manager_url
    if url_list == DEFAULT_URL:
        from_environment = environ.get("ACME_MANAGER_URL", "").strip()
        if from_environment:
            setting = "ACME_MANAGER_URL"
            url_list = from_environment
    try:
        urls = tuple(_parse_api_url(url) for url in split_comma_list(url_list))
    except ValueError as error:
        raise _build_setting_error(setting, str(error)) from None
    if not urls:
        raise _build_setting_error(setting, f"is empty: it must be a URL like {DEFAULT_URL}")
    return urls


def _parse_api_url(text: str) -> str:
    """Return the API's URL for any form of the server's URL. Raises ValueError, which never quotes the text."""
    if "://" in text and text.rstrip("/").endswith(API_PATH):  # not normalized, because saved node URLs refer to it
        return readers.read_http_url(text)
    try:
        return normalize_server_url(text) + API_PATH
    except ValueError:
        raise ValueError("must be a URL like https://HOST:8989, without a user name, password or query") from None


def _require_usable_proxy(urls: tuple[str, ...], environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the URLs. Raises ConfigInvalid if the environment specifies an unusable proxy for each of them."""
    first_error = None
    for url in urls:
        try:
            select_proxy_for_url(url, environ)
        except ProxyUnusable as error:
            first_error = first_error or ValidationError(error.variable, error.reason)
        else:
            return urls
    raise ConfigInvalid("environment", [first_error] if first_error else [])


def _resolve_api_token(flags: AgentFlags, environ: Mapping[str, str]) -> tuple[str, str]:
    """Return the API token, and advice on how to replace it.

    The sources are tried in this order: flag, file, systemd credential, environment variable.
    """
    restart_advice = "replace the token there, and restart the agent if it is running"
    if flags.manager_token:
        token = _parse_token_text("--client.manager-token", "its value", flags.manager_token)
        return token, f"the token is from --client.manager-token: {restart_advice}"
    folder = environ.get("CREDENTIALS_DIRECTORY", "")
    credential = Path(folder) / TOKEN_CREDENTIAL_NAME if folder else None
    has_credential = credential is not None and credential.exists()
    # The unit names the file. An agent that may not read it (`User=`), or has another credential, has systemd's copy.
    file = Path(flags.token_file)
    if flags.token_file and (not has_credential or (os.access(file, os.R_OK) and file.stat().st_size > 0)):
        token = _read_token_file("--client.token-file", file)
        return token, (
            f"the token is read from {flags.token_file}: write a valid token to that file, and the next run uses it. "
            "If an install command set up this host, run a new command from `acme-manager host add CERTIFICATE` "
            "instead, or from `acme-manager host add --domain NAMES` if this host has generated the key, or if the "
            "server has lost the certificate too"
        )
    if credential is not None and has_credential:
        token = _read_token_file("CREDENTIALS_DIRECTORY", credential)
        return token, (
            f"the token is from the systemd credential {TOKEN_CREDENTIAL_NAME}, whose file is set by LoadCredential= "
            f"in the agent's unit: {restart_advice}"
        )
    if not environ.get("ACME_MANAGER_TOKEN", "").strip():
        raise _build_setting_error(
            "--client.token-file",
            "no token: set this flag to a file, set ACME_MANAGER_TOKEN, or load the systemd credential "
            f"{TOKEN_CREDENTIAL_NAME}",
        )
    token = _parse_token_text("ACME_MANAGER_TOKEN", "its value", environ["ACME_MANAGER_TOKEN"])
    return token, f"the token is from ACME_MANAGER_TOKEN: {restart_advice}"


def _read_token_file(setting: str, path: Path) -> str:
    try:
        text = read_single_value_file(path)
    except ValueError as error:
        raise _build_setting_error(setting, f"{path} can't be read: {error}") from None
    if not text:
        raise _build_setting_error(setting, f"{path} is empty")
    return _parse_token_text(setting, str(path), text)


def _parse_token_text(setting: str, source: str, text: str) -> str:
    """Extract the token from text as users save and paste it. Raises ConfigInvalid, which never quotes the token."""
    token = clean_pasted_secret(text)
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
    raise _build_setting_error(setting, f"{source} can't be used: it contains {problem}. Copy the token again")


def _get_tls_context(flags: AgentFlags) -> ssl.SSLContext:
    return _build_tls_context(
        flags, get_trust_store_fingerprint(flags.tls_ca_file, flags.client_cert_file, flags.client_key_file)
    )


@lru_cache(1)  # building a context takes longer than the rest of an idle run
def _build_tls_context(flags: AgentFlags, _file_states: tuple[object, ...]) -> ssl.SSLContext:
    if flags.tls_skip_verify:  # as in the Go original, files that can't be used are no error then
        context = create_client_tls_context()
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        with suppress(OSError):
            load_certificate_and_key(context, flags.client_cert_file, flags.client_key_file)
        return context
    context = _build_verifying_tls_context(flags)
    if bool(flags.client_cert_file) != bool(flags.client_key_file):
        raise _build_setting_error("--client.tls-cert-file", "must be given together with --client.tls-key-file")
    if flags.client_cert_file:
        try:
            load_certificate_and_key(context, flags.client_cert_file, flags.client_key_file)
        except UnusableTlsFile as error:
            flag = "--client.tls-cert-file" if error.path == flags.client_cert_file else "--client.tls-key-file"
            raise make_setting_error(flag, str(error)) from None
    return context


def _build_verifying_tls_context(flags: AgentFlags) -> ssl.SSLContext:
    """Return a context that verifies the server by its pinned key if one is given, otherwise by its CA."""
    if flags.tls_pinned_key:
        try:
            return build_pinned_tls_context(parse_pinned_keys(flags.tls_pinned_key))
        except ValueError as error:
            raise _build_setting_error(_PINNED_KEY_FLAG, str(error)) from None
    try:
        context = create_client_tls_context(flags.tls_ca_file or None)
    except UnusableTlsFile as error:
        raise make_setting_error("--client.tls-ca-file", str(error)) from None
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    return context


def _build_setting_error(setting: str, message: str) -> ConfigInvalid:
    return ConfigInvalid(
        "command line" if setting.startswith("-") else "environment", [ValidationError(setting, message)]
    )


_NONCE_BYTES = 12
_MAX_TOKEN_FILE_ENTRIES = 16  # one per configured token, for agents that share the folder


@attrs.define(eq=False, repr=False)
class RenewedTokenStore:
    """Renews the configured API token and stores its successors. Call `list_tokens` and `save` in a thread."""

    _unsaved_tokens: dict[str, tuple[str, ...]] = attrs.field(factory=dict, init=False)
    """Renewed tokens that are not written to disk yet, by configured token."""

    def list_tokens(self, folder: Path | None, configured_token: str) -> tuple[str, ...]:
        """Return the tokens to try, newest first: a server whose storage was rolled back knows only an older token."""
        return *(
            self._unsaved_tokens.get(configured_token) or _load_renewed_tokens(folder, configured_token)
        ), configured_token

    async def renew_token_if_due(self, server_client: ServerClient) -> None:
        """Renew the token if the server has asked for it. After a failure, the next run retries."""
        if not server_client.renewal_due:
            return
        current_token = server_client.tokens[0]
        configured_token = server_client.tokens[-1]
        try:
            new_token = await server_client.renew_token()
        except (ServerUnavailable, ServerRejectedRequest) as error:
            _log.warning(
                "the API token could not be renewed, the next run retries. If this repeats, fix the cause in the err "
                "field before the token expires",
                err=str(error),
            )
            return
        if new_token != current_token:
            self._unsaved_tokens[configured_token] = (
                (new_token,) if current_token == configured_token else (new_token, current_token)
            )

    def save(self, folder: Path | None) -> str:
        """Write the unsaved tokens to disk. Return an error message, or "" on success."""
        for configured_token, tokens in tuple(self._unsaved_tokens.items()):
            if folder is None:
                return (
                    "the renewed API token will be lost when the agent stops: set certificate_dir in 'common', where "
                    "the agent stores the token"
                )
            try:
                _store_renewed_tokens(folder, configured_token, tokens)
            except OSError as error:
                reason = f"{error.filename or folder}: {error.strerror}"
                return f"the renewed API token will be lost when the agent stops, because it can't be saved: {reason}"
            del self._unsaved_tokens[configured_token]
            _log.info("API token renewed")
        return ""


def _load_renewed_tokens(folder: Path | None, configured_token: str) -> tuple[str, ...]:
    """Return the renewed tokens that are stored for a configured token."""
    try:
        lines = (folder / TOKENS_FILE_NAME).read_text().splitlines() if folder else []
    except (OSError, UnicodeDecodeError):
        return ()
    for line in lines:
        tokens = _decrypt_token_line(line, configured_token)
        if tokens:
            return tokens
    return ()


def _store_renewed_tokens(folder: Path, configured_token: str, tokens: tuple[str, ...]) -> None:
    """Store renewed tokens, replacing those of the same configured token. Raises OSError."""
    create_folder_with_parents(folder, None)
    with lock_folder(folder):
        file = folder / TOKENS_FILE_NAME
        nonce = os.urandom(_NONCE_BYTES)
        existing_lines = file.read_text(errors="replace").splitlines() if file.exists() else []
        other_lines = [line for line in existing_lines if not _decrypt_token_line(line, configured_token)]
        encrypted = nonce + _derive_cipher_from_token(configured_token).encrypt(nonce, " ".join(tokens).encode(), None)
        write_text_durably(
            file, "\n".join([base64.b64encode(encrypted).decode(), *other_lines[: _MAX_TOKEN_FILE_ENTRIES - 1], ""])
        )


def _decrypt_token_line(line: str, configured_token: str) -> tuple[str, ...]:
    """Return the tokens in a line, or none if the line was encrypted with another configured token."""
    with suppress(InvalidTag, ValueError):
        encrypted = base64.b64decode(line, validate=True)
        return tuple(
            _derive_cipher_from_token(configured_token)
            .decrypt(encrypted[:_NONCE_BYTES], encrypted[_NONCE_BYTES:], None)
            .decode()
            .split()
        )
    return ()


@lru_cache(4)
def _derive_cipher_from_token(configured_token: str) -> AESGCM:
    derived = HKDF(hashes.SHA256(), 32, salt=None, info=b"acme-manager renewed token").derive(configured_token.encode())
    return AESGCM(derived)


def add_saved_node_urls(folder: Path | None, configured_urls: Sequence[str]) -> tuple[str, ...]:
    """Return the configured URLs, followed by the saved URLs of the cluster's nodes. This function blocks."""
    return tuple(dict.fromkeys((*configured_urls, *load_node_urls(folder, configured_urls[0]))))


def save_node_urls(folder: Path | None, configured_url: str, node_urls: tuple[str, ...] | None) -> None:
    """Save the node URLs that the server announced, if any, replacing the earlier list. This function blocks."""
    if folder is None or node_urls is None or load_node_urls(folder, configured_url) == node_urls:
        return
    try:
        create_folder_with_parents(folder.parent, _PARENT_FOLDER_MODE)
        create_folder_with_parents(folder, None)
        write_text_durably(folder / NODES_FILE_NAME, json.dumps({"of": configured_url, "nodes": node_urls}))
        _log.info("saved the URLs of the cluster's nodes for failover", nodes=node_urls)
    except OSError as error:  # the next run tries again
        _log.warning(
            "the URLs of the cluster's nodes could not be saved for failover, the next run retries. If this repeats, "
            "fix the cause in the err field",
            err=str(error),
        )


def load_node_urls(folder: Path | None, configured_url: str) -> tuple[str, ...]:
    """Return the saved node URLs; none unless they were saved for this URL, or this URL is among them."""
    try:
        record = json.loads((folder / NODES_FILE_NAME).read_text()) if folder else {}
        node_urls = tuple(map(readers.read_http_url, record["nodes"]))
        return node_urls if configured_url in (record["of"], *node_urls) else ()
    except (OSError, ValueError, LookupError, TypeError):
        return ()
