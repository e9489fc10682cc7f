"""Runs development mode: starts the DNS server, OpenBao and the ACME Manager server, in order of dependency."""

from __future__ import annotations

import os
import secrets
import shlex
import shutil
import signal
import ssl
import sys
import sysconfig
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, Self, TextIO
from urllib.parse import urlsplit

import attrs
import dns.tsig
import httpx
import msgspec
import structlog
import trio
import yaml
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from prometheus_client import CollectorRegistry

from acme_manager.common.config.document import load_yaml_text
from acme_manager.common.config.load import ConfigSources, load_config
from acme_manager.common.config.model import Config, Flags, TlsConfig, VaultConfig
from acme_manager.common.errors import EmbeddedStorageFailed
from acme_manager.common.observability import logs
from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.common.storage.errors import VaultNoResponseError, VaultResponseError
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.common.util.files import open_for_atomic_replace, write_text_atomically
from acme_manager.common.util.pki_files import PkiFile, sort_chain_leaf_first
from acme_manager.domain.access.token import hash_secret
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.chain import describe_chain
from acme_manager.domain.certificates.keys import compute_public_key_pin, encode_public_key_info
from acme_manager.domain.times import format_utc_time
from acme_manager.server.app import RunningServer, run_server_until_signal
from acme_manager.server.dev.folder import (
    LOOPBACK_HOST,
    DevDataFolder,
    DevModeFailed,
    PersistedDevState,
    find_free_tcp_port,
    open_dev_data_folder,
    reserve_tcp_port,
)
from acme_manager.server.dev.zone import run_dev_nameserver
from acme_manager.server.embedded_storage.admin_client import BaoAdminClient
from acme_manager.server.embedded_storage.folder import DataMarker, StorageFolder, open_storage_folder
from acme_manager.server.embedded_storage.metrics import EmbeddedMetrics
from acme_manager.server.embedded_storage.node import (
    APPROLE,
    ENGINE,
    AppRole,
    DevModeOptions,
    StorageKeys,
    StorageNode,
    make_initialize_request,
)
from acme_manager.server.embedded_storage.supervisor import open_embedded_storage
from acme_manager.server.http_server.tls.contexts import build_tls_credentials, create_peer_ssl_context

_log = structlog.get_logger(__name__)

TSIG_KEY = "acme-manager-dev"
TSIG_ALGORITHM = "hmac-sha256"
# Variables with these prefixes were set for other servers, and must not affect the development server.
_IGNORED_VARIABLE_PREFIXES = ("RFC2136_", "DNSUPDATE_", "ACME_MANAGER_", "VAULT_", "BAO_", "LEGO_")


async def run_dev_server(flags: Flags) -> None:
    """Run a development server until a signal stops it.

    Raises DevModeFailed and EmbeddedStorageFailed if a part does not start, and the errors of the server itself.
    """
    if flags.log_level == Flags().log_level:  # a line for every request would bury the important output
        logs.configure_logging("warn", flags.log_format)
    async with _cancel_on_termination_signal(), open_dev_data_folder(flags.dev_data) as folder:
        state = folder.load_state()
        folder.save_state(state)  # before anything uses these secrets
        key = dns.tsig.Key(TSIG_KEY, state.tsig_secret, TSIG_ALGORITHM)
        async with (
            run_dev_nameserver(key, state.dns_port) as nameserver,
            run_dev_openbao(folder, state, nameserver) as openbao,
        ):
            if openbao.port != state.openbao_port:
                # The account's URL has changed with the port; without this file, the account is looked up by its key.
                (folder.accounts / DEV_ISSUER / "account.json").unlink(missing_ok=True)
            state = attrs.evolve(state, openbao_port=openbao.port, dns_port=nameserver[1])
            with reserve_tcp_port(state.acme_port) as acme_port, reserve_tcp_port(state.api_port) as api_port:
                state = attrs.evolve(state, acme_port=acme_port, api_port=api_port)
                folder.save_state(state)
                write_text_atomically(
                    folder.server_config, yaml.safe_dump(build_dev_config(folder, state, openbao), sort_keys=False)
                )
                config = load_config(folder.server_config, build_dev_environment(os.environ, state, nameserver))
                await _run_single_node_server(config, flags, folder, state, openbao)


@asynccontextmanager
async def _cancel_on_termination_signal() -> AsyncIterator[None]:
    """Cancel the block on SIGTERM or SIGINT, so that cleanup runs even before the server handles signals."""
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with run_in_background() as nursery:

            async def cancel_on_signal() -> None:
                async for signal_number in signals:
                    nursery.cancel_scope.cancel(reason=signal.Signals(signal_number).name)

            nursery.start_soon(cancel_on_signal)
            yield


async def _run_single_node_server(
    config: Config, flags: Flags, folder: DevDataFolder, state: PersistedDevState, openbao: RunningOpenBao
) -> None:
    if flags.listen_address == Flags().listen_address:
        flags = attrs.evolve(flags, listen_address=f"{LOOPBACK_HOST}:{state.api_port}")
    # A single-node cluster that no other node should join: on loopback, on any port, with the ID stored in its data.
    flags = attrs.evolve(flags, ring_instance_id="dev", ring_instance_addr=LOOPBACK_HOST, ring_instance_port=0)
    flags = attrs.evolve(flags, config_path=str(folder.server_config))
    send, receive = trio.open_memory_channel[RunningServer](1)

    async def print_welcome_when_started() -> None:
        running = await receive.receive()
        async with run_in_background(partial(_create_tokens_and_print_welcome, running, flags, folder, state, openbao)):
            await running.stopping.wait()  # requests fail once the server is stopping

    async with run_in_background(print_welcome_when_started):
        # The environment was generated above, so there is no file with variables to look for.
        sources = ConfigSources(config_path=folder.server_config, env_path=None, process=config.environ)
        await run_server_until_signal(config, flags, sources=sources, on_started=send.send_nowait)


def _read_server_certificate(flags: Flags) -> x509.Certificate | None:
    """Return this server's TLS certificate, or None if the server uses plain HTTP."""
    if not flags.tls_cert_file:
        return None
    return sort_chain_leaf_first(PkiFile.read(flags.tls_cert_file).certificates)[0]


def _build_self_trusting_tls_context(flags: Flags) -> ssl.SSLContext:
    """Return the TLS context for requests to this server, whose certificate may be self-signed."""
    certificate = _read_server_certificate(flags)
    certificate_der = certificate.public_bytes(Encoding.DER) if certificate else b""
    return create_peer_ssl_context(build_tls_credentials(flags, TlsConfig()), certificate_der)


def _compute_server_pin(flags: Flags) -> str:
    """Return the pin of this server's public key, or an empty string if the server uses plain HTTP."""
    certificate = _read_server_certificate(flags)
    return compute_public_key_pin(encode_public_key_info(certificate)) if certificate else ""


async def _create_tokens_and_print_welcome(
    running: RunningServer, flags: Flags, folder: DevDataFolder, state: PersistedDevState, openbao: RunningOpenBao
) -> None:
    """Create the API tokens, print the banner, and issue the first certificate if the flags ask for it."""
    url = running.urls[0].rstrip("/")
    # Everything is on the loopback address, which a proxy from the environment can't reach.
    async with DevApiClient(
        base_url=url, verify=_build_self_trusting_tls_context(flags), timeout=_REQUEST_TIMEOUT_SECONDS, trust_env=False
    ) as api:
        # The server accepts requests before it has loaded its storage.
        await api.request_when_ready("GET", "/ready", {}, {200})
        bearer = await api.reuse_or_create_token(state.api_key, state.bearer)
        acme_bearer = await api.reuse_or_create_token(
            state.api_key, state.acme_bearer, domains=["example.test", "*.example.test"]
        )
        state = attrs.evolve(state, bearer=bearer, acme_bearer=acme_bearer, api_port=urlsplit(url).port or 0)
        folder.save_state(state)
        eab_credentials = await api.fetch_eab_credentials(acme_bearer)
        pin = _compute_server_pin(flags)
        print_and_flush(format_welcome_banner(url, state, openbao, eab_credentials, folder, pin=pin))
        domain = flags.dev_first_certificate
        if domain:
            print_and_flush(f"First certificate (--dev.first-certificate={domain}):")
            try:
                with (
                    IssuanceProgressPrinter(domain, sys.stdout) as progress_printer,
                    running.services.activity.progress.watch_steps(progress_printer.report_step),
                ):
                    response = await api.request_or_get_certificate(domain, bearer)
            except DevModeFailed as error:
                print_and_flush(f"The first certificate was not issued: {error}")
            else:
                print_and_flush(format_certificate_summary(response["cert"]))
        print_and_flush("Press Ctrl-C to stop the server.")


def build_dev_config(folder: DevDataFolder, state: PersistedDevState, openbao: RunningOpenBao) -> dict[str, Any]:
    """Return the content of `config.yml`."""
    return {
        "common": {
            "api_key_hash": hash_secret(state.api_key),
            "admin_key_downloads": True,
            "rootpath_account": str(folder.accounts),
            "rootpath_certificate": str(folder.certificates),
        },
        "acme_server": {
            "url": f"https://localhost:{state.acme_port}",  # some clients want a name, not an address
            "listen_address": f"{LOOPBACK_HOST}:{state.acme_port}",
        },
        "issuer": {
            DEV_ISSUER: {"ca_dir_url": openbao.acme_directory_url, "dns_challenge": "rfc2136"},
            **_read_user_added_issuers(folder),
        },
        "storage": {
            "vault": {
                "url": openbao.url,
                "role_id": state.role_id,
                "secret_id": state.secret_id,
                "mount_path": APPROLE,
                "secret_engine": ENGINE,
                "certificate_prefix": "certificates",
                "token_prefix": "tokens",
            }
        },
    }


def _read_user_added_issuers(folder: DevDataFolder) -> dict[str, Any]:
    """Return the issuers that the user added to config.yml to try other CAs. An invalid file is moved aside."""
    try:
        issuers = dict(load_yaml_text(folder.server_config.read_text())["issuer"])
        return {name: settings for name, settings in issuers.items() if name != DEV_ISSUER}
    except FileNotFoundError:
        return {}
    except (yaml.YAMLError, TypeError, KeyError, ValueError):
        copy = folder.server_config.replace(folder.path / "config.yml.unreadable")
        _log.warning(
            "config.yml is invalid and is being regenerated. The old file is saved as config.yml.unreadable. "
            "If you had added issuers, copy them from the old file into the new config.yml",
            path=str(folder.server_config),
            copy=str(copy),
        )
        return {}


def build_dev_environment(
    process_environ: Mapping[str, str], state: PersistedDevState, nameserver: tuple[str, int]
) -> dict[str, str]:
    """Return the process environment, changed so that the development DNS server is the only name server."""
    address = f"{nameserver[0]}:{nameserver[1]}"
    dns_variables = {
        "RFC2136_NAMESERVER": address,
        "RFC2136_TSIG_KEY": TSIG_KEY,
        "RFC2136_TSIG_SECRET": state.tsig_secret,
        "RFC2136_TSIG_ALGORITHM": TSIG_ALGORITHM,
        "ACME_MANAGER_DNS_RESOLVERS": address,
        "ACME_MANAGER_DNS_AUTHORITATIVE_PORT": str(nameserver[1]),
    }
    return {
        name: value for name, value in process_environ.items() if not name.startswith(_IGNORED_VARIABLE_PREFIXES)
    } | dns_variables


_SAMPLE_DOMAIN = "www.example.test"
_TOKEN_USERNAME = "dev"  # noqa: S105 not a secret
_REQUEST_TIMEOUT_SECONDS = 60.0  # includes issuance
_READY_TIMEOUT_SECONDS = 60.0  # for the server to become ready, and then the leader
_RETRY_DELAY_SECONDS = 0.05


def print_and_flush(text: str) -> None:
    """Print a text immediately, even if standard output is a pipe."""
    print(text, flush=True)


def _format_quick_start_commands(url: str, state: PersistedDevState, pin: str) -> list[str]:
    """Return the commands of the manual's quick start, with this server's address and credentials."""
    commands = []
    program = Path(sysconfig.get_path("scripts"), "acme-manager")
    found = shutil.which(program.name)
    if program.exists() and not (found and program.samefile(found)):  # as in a checkout's virtual environment
        commands.append(f"export PATH={shlex.quote(str(program.parent))}:$PATH")
    login = shlex.join(["acme-manager", "login", url, *(["--pinned-key", pin] if pin else [])])
    return [
        *commands,
        'cd "$(mktemp -d)"',
        f"echo {shlex.quote(state.api_key)} | {login}",
        f"echo {shlex.quote(state.bearer)} | {login}",
        f"acme-manager certificate request {_SAMPLE_DOMAIN} --issuer {DEV_ISSUER}",
        f"acme-manager certificate download {_SAMPLE_DOMAIN}",
    ]


def format_welcome_banner(
    url: str,
    state: PersistedDevState,
    openbao: RunningOpenBao,
    eab_credentials: Mapping[str, str],
    folder: DevDataFolder,
    *,
    pin: str,
) -> str:
    """Return the text to print once the server is ready; its commands work as printed.

    `eab_credentials` belong to a token for example.test, and include the URL of the ACME directory.
    `pin` is the pin of the server's public key, and is empty without TLS.
    """
    retention_note = (
        "kept for the next run" if folder.is_persistent else "deleted at the end; use --dev.data=DIR to keep it"
    )
    commands = "\n".join(f"  {command}" for command in _format_quick_start_commands(url, state, pin))
    certbot_dir = folder.path / "certbot"
    certbot_dir_options = " ".join(
        f"--{name}-dir {shlex.quote(str(certbot_dir))}" for name in ("config", "work", "logs")
    )
    return f"""
ACME Manager is running in development mode, with OpenBao as storage and CA. For trying things out, not for production.

  Web UI         {url}/ui/    (log in with the API key or the token)
  Manual         {url}/ui/manual/getting-started/quickstart.html
  API            {url}/api/v1    (reference: {url}/swagger)
  Metrics        {url}/metrics
  API token      {state.bearer}
  Admin API key  {state.api_key}
  CA directory   {openbao.acme_directory_url}
  ACME server    {eab_credentials["directory"]}
  CA root        {folder.root_certificate}
  Data           {folder.path} ({retention_note})

In a second terminal, log in, request a certificate (any name works), and download it with its private key:

{commands}

Or use any ACME client, such as certbot (for names under example.test; no challenge is required):

  REQUESTS_CA_BUNDLE={shlex.quote(str(folder.root_certificate))} certbot certonly -n --agree-tos -m a@example.test \\
    --standalone --server {eab_credentials["directory"]} --eab-kid {eab_credentials["kid"]} \\
    --eab-hmac-key {eab_credentials["hmac_key"]} {certbot_dir_options} -d {_SAMPLE_DOMAIN}
"""


def format_certificate_summary(chain_pem: str) -> str:
    """Return names, issuer and expiry of the first certificate in a PEM text."""
    leaf = describe_chain(chain_pem)[0]
    issuer = leaf.issuer.removeprefix("CN=")
    expiry = format_utc_time(leaf.not_after)
    return f"  names    {', '.join(leaf.names)}\n  issuer   {issuer}\n  expires  {expiry}\n"


class IssuanceProgressPrinter:
    """Prints the steps of an issuance: as one growing line on a terminal, otherwise as one line per step."""

    def __init__(self, domain: str, out: TextIO) -> None:
        self._domain = domain
        self._out = out
        self._is_terminal = out.isatty()
        self._started_at = time.monotonic()
        self._steps: list[IssuanceStep] = []

    def report_step(self, certificate_id: CertificateId, step: IssuanceStep) -> None:
        """Show a step, unless it belongs to another certificate."""
        if certificate_id.domain == self._domain:
            self._steps.append(step)
            self._print_progress(f"{time.monotonic() - self._started_at:.2f} s")

    def _print_progress(self, elapsed: str) -> None:
        if self._is_terminal:
            line = f"{self._domain}: {' > '.join(self._steps)}, {elapsed}"
            max_width = shutil.get_terminal_size().columns - 1  # a line that wraps can't be rewritten
            self._out.write("\r\x1b[K" + (line if len(line) <= max_width else "…" + line[1 - max_width :]))
        else:
            self._out.write(f"{self._domain}: {self._steps[-1]} {elapsed}\n")
        self._out.flush()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """End the growing line."""
        if self._is_terminal and self._steps:
            self._out.write("\n")


class DevApiClient(httpx.AsyncClient):
    """API client for the development server. Each call raises DevModeFailed for an unexpected response."""

    async def reuse_or_create_token(self, api_key: str, bearer: str, **limits: list[str]) -> str:
        """Return the last run's bearer value if it is still valid, otherwise that of a new token."""
        if (
            bearer
            and (
                await self.request_when_ready(
                    "GET", "/api/v1/token/self", _build_bearer_auth_header(bearer), {200, 401}
                )
            ).status_code
            == 200
        ):
            return bearer
        body = {"username": _TOKEN_USERNAME, "scope": ["create", "read", "update", "delete"], **limits}
        response = await self.request_when_ready("POST", "/api/v1/token", {"X-API-Key": api_key}, {200, 201}, body)
        return str(response.json()["token"])

    async def fetch_eab_credentials(self, bearer: str) -> dict[str, str]:
        """Return a token's EAB credentials."""
        response = await self.request_when_ready(
            "POST", "/api/v1/token/self/acme-key", _build_bearer_auth_header(bearer), {200}
        )
        credentials: dict[str, str] = response.json()
        return credentials

    async def request_or_get_certificate(self, domain: str, bearer: str) -> dict[str, Any]:
        """Request a certificate, or return the existing one."""
        body = {"domain": domain, "issuer": DEV_ISSUER}
        response = await self.request_when_ready(
            "POST", "/api/v1/certificate", _build_bearer_auth_header(bearer), {200, 201, 409}, body
        )
        if response.status_code == 409:
            response = await self.request_when_ready(
                "GET", f"/api/v1/certificate/{DEV_ISSUER}/{domain}", _build_bearer_auth_header(bearer), {200}
            )
        certificate: dict[str, Any] = response.json()
        return certificate

    async def request_when_ready(
        self, method: str, path: str, headers: Mapping[str, str], expected_statuses: set[int], body: Any = None
    ) -> httpx.Response:
        """Send a request and return the response, retrying while the server is not ready (HTTP 503)."""
        deadline = trio.current_time() + _READY_TIMEOUT_SECONDS
        try:
            while True:
                response = await self.request(method, path, headers=headers, json=body)
                if response.status_code != 503 or trio.current_time() >= deadline:
                    break
                await trio.sleep(_RETRY_DELAY_SECONDS)
        except httpx.HTTPError as error:
            raise DevModeFailed(f"{method} {path}: {type(error).__name__} {error}".rstrip()) from error
        if response.status_code not in expected_statuses:
            raise DevModeFailed(f"{method} {path} returned {response.status_code}: {response.text[:500].strip()}")
        return response


def _build_bearer_auth_header(bearer: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {bearer}"}


_MAX_START_ATTEMPTS = 3
_STORAGE_START_TIMEOUT_SECONDS = 30.0  # 0.7 s is normal on an idle machine
_PORT_IN_USE_ERROR = "address already in use"
PKI_MOUNT = "pki"
DEV_ISSUER = "dev"  # the development CA's name in the configuration

_CA_POLICY = f"""
path "{PKI_MOUNT}/config/cluster" {{ capabilities = ["update"] }}
path "{PKI_MOUNT}/config/acme" {{ capabilities = ["update"] }}
"""


class RunningOpenBao(msgspec.Struct, frozen=True):
    """The address of the running OpenBao, which is both storage and CA."""

    url: str
    port: int

    @property
    def acme_directory_url(self) -> str:
        """The URL of the ACME directory (RFC 8555 section 7.1.1)."""
        return f"{self.url}/v1/{PKI_MOUNT}/acme/directory"


@asynccontextmanager
async def run_dev_openbao(
    folder: DevDataFolder, state: PersistedDevState, resolver: tuple[str, int]
) -> AsyncIterator[RunningOpenBao]:
    """Run a ready OpenBao for the duration of the block. Its CA queries `resolver` for TXT records.

    Raises EmbeddedStorageFailed and DevModeFailed if OpenBao does not start.
    """
    async with open_storage_folder(folder.storage) as storage, AsyncExitStack() as stack:
        _migrate_legacy_openbao_data(folder, storage)
        port = await _start_openbao_on_free_port(stack, storage, folder, state)
        operator = VaultConfig.for_embedded_storage(storage.socket, state.operator_role_id, state.operator_secret_id)
        try:
            async with BaoAdminClient(operator) as admin_client:
                for path, value in build_ca_config_requests(port, resolver):
                    await admin_client.send_request("POST", path, value)
                root = (await admin_client.send_request("GET", f"{PKI_MOUNT}/cert/ca"))["data"]["certificate"]
        except (VaultNoResponseError, VaultResponseError) as error:
            raise DevModeFailed(f"the development CA could not be set up: {error}") from error
        write_text_atomically(folder.root_certificate, f"{root}\n")  # the newline lets users append other certificates
        yield RunningOpenBao(f"http://{LOOPBACK_HOST}:{port}", port)


async def _start_openbao_on_free_port(
    stack: AsyncExitStack, storage: StorageFolder, folder: DevDataFolder, state: PersistedDevState
) -> int:
    """Start OpenBao and return its port. Try the last run's port first, then others, as a free port may get taken."""
    if not folder.unseal_key.exists():
        with open_for_atomic_replace(folder.unseal_key) as file:
            file.write(secrets.token_bytes(32))
    keys = StorageKeys(
        seal=folder.unseal_key.read_bytes(),
        seal_id="dev",
        server_role=AppRole(state.role_id, state.secret_id),
        admin_role=AppRole(state.operator_role_id, state.operator_secret_id),
    )
    metrics = EmbeddedMetrics(CollectorRegistry())
    for attempt in range(_MAX_START_ATTEMPTS):
        port = find_free_tcp_port(state.openbao_port if attempt == 0 else 0)
        node = StorageNode(folder=storage, keys=keys, address=None, dev_options=_build_dev_ca_additions(port))
        try:
            supervisor = await stack.enter_async_context(open_embedded_storage(node, metrics))
        except EmbeddedStorageFailed as error:
            if _PORT_IN_USE_ERROR not in str(error) or attempt == _MAX_START_ATTEMPTS - 1:
                raise
        else:
            with trio.move_on_after(_STORAGE_START_TIMEOUT_SECONDS):
                await supervisor.usable.wait()
                return port
            break
    raise DevModeFailed(f"OpenBao is not ready after {_STORAGE_START_TIMEOUT_SECONDS:g} s; its log is {storage.log}")


def _migrate_legacy_openbao_data(folder: DevDataFolder, storage: StorageFolder) -> None:
    """Copy OpenBao's database from the location that earlier releases used. The original is not changed."""
    if folder.legacy_data.exists() and storage.data_marker is None:
        storage.reset_data()
        shutil.copytree(folder.legacy_data, storage.data, dirs_exist_ok=True)
        storage.write_data_marker(DataMarker(node_id="dev"))


def _build_dev_ca_additions(port: int) -> DevModeOptions:
    """Return the OpenBao settings that create the development CA and its listener."""
    mount = {
        "max_lease_ttl": "87600h",
        "passthrough_request_headers": ["If-Modified-Since"],
        "allowed_response_headers": ["Last-Modified", "Replay-Nonce", "Link", "Location"],
    }
    root = {"common_name": "ACME Manager development root", "key_type": "ec", "key_bits": 256, "ttl": "87600h"}
    role = {"allow_any_name": True, "key_type": "any", "max_ttl": "720h", "no_store": False}
    return DevModeOptions(
        listeners=[{"tcp": {"address": f"{LOOPBACK_HOST}:{port}", "tls_disable": True}}],
        requests=[
            make_initialize_request(f"sys/mounts/{PKI_MOUNT}", {"type": "pki", "config": mount}),
            make_initialize_request(f"{PKI_MOUNT}/root/generate/internal", root),
            make_initialize_request(f"{PKI_MOUNT}/roles/acme", role),
        ],
        admin_policy=_CA_POLICY,
    )


def build_ca_config_requests(port: int, resolver: tuple[str, int]) -> list[tuple[str, Mapping[str, Any]]]:
    """Return the ordered API paths and values that set the CA's current URL and its DNS resolver."""
    pki_url = f"http://{LOOPBACK_HOST}:{port}/v1/{PKI_MOUNT}"
    host, dns_port = resolver
    acme = {
        "enabled": True,
        "dns_resolver": f"{host}:{dns_port}",
        "default_directory_policy": "role:acme",
        "allowed_roles": ["acme"],
    }
    return [(f"{PKI_MOUNT}/config/cluster", {"path": pki_url, "aia_path": pki_url}), (f"{PKI_MOUNT}/config/acme", acme)]
