"""Runs development mode: starts the DNS server, OpenBao and the ACME Manager server, in order of dependency."""

from __future__ import annotations

import json
import os
import secrets
import shlex
import shutil
import signal
import ssl
import sys
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, Self, TextIO
from urllib.parse import urlsplit

import attrs
import dns.tsig
import httpx
import msgspec
import structlog
import trio
import yaml
from cryptography.hazmat.primitives.serialization import Encoding
from prometheus_client import CollectorRegistry

from acme_manager.api.tls import of_files, peer_context
from acme_manager.app import Running, serve
from acme_manager.config.load import Sources, load
from acme_manager.config.model import Config, Flags, TlsConfig, VaultConfig
from acme_manager.dev.folder import HOST, DevFailed, DevState, Folder, free_port, kept_port, open_folder
from acme_manager.dev.zone import open_nameserver
from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.chain import describe_chain
from acme_manager.domain.token import hash_secret
from acme_manager.errors import EmbeddedStorageFailed
from acme_manager.observability import logs
from acme_manager.ports.issuance import Step
from acme_manager.storage.embedded.admin_client import Keeper
from acme_manager.storage.embedded.folder import DataMarker, StorageFolder, open_storage_folder
from acme_manager.storage.embedded.metrics import EmbeddedMetrics
from acme_manager.storage.embedded.node import APPROLE, ENGINE, Additions, AppRole, StorageKeys, StorageNode, update
from acme_manager.storage.embedded.supervisor import open_embedded
from acme_manager.storage.errors import ErrorResponse, NoResponse
from acme_manager.util.concurrency import background
from acme_manager.util.files import replace_text, replacement
from acme_manager.util.pki_files import PkiFile, leaf_first

_log = structlog.get_logger(__name__)

TSIG_KEY = "acme-manager-dev"
TSIG_ALGORITHM = "hmac-sha256"
# Variables with these prefixes were set for other servers, and must not affect the development server.
_FOREIGN = ("RFC2136_", "DNSUPDATE_", "ACME_MANAGER_", "VAULT_", "BAO_", "LEGO_")


async def serve_dev(flags: Flags) -> None:
    """Run a development server until a signal stops it.

    Raises DevModeFailed and EmbeddedStorageFailed if a part does not start, and the errors of the server itself.
    """
    if flags.log_level == Flags().log_level:  # a line for every request would bury the important output
        logs.configure("warn", flags.log_format)
    async with _ended_by_signals(), open_folder(flags.dev_data) as folder:
        state = folder.load()
        folder.save(state)  # before anything uses these secrets
        key = dns.tsig.Key(TSIG_KEY, state.tsig_secret, TSIG_ALGORITHM)
        async with (
            open_nameserver(key, state.dns_port) as nameserver,
            open_openbao(folder, state, nameserver) as openbao,
        ):
            if openbao.port != state.openbao_port:
                # The account's URL has changed with the port; without this file, the account is looked up by its key.
                (folder.accounts / ISSUER / "account.json").unlink(missing_ok=True)
            state = attrs.evolve(state, openbao_port=openbao.port, dns_port=nameserver[1])
            with kept_port(state.acme_port) as acme_port, kept_port(state.api_port) as api_port:
                state = attrs.evolve(state, acme_port=acme_port, api_port=api_port)
                folder.save(state)
                replace_text(folder.server_config, yaml.safe_dump(config_of(folder, state, openbao), sort_keys=False))
                config = load(folder.server_config, environ_of(os.environ, state, nameserver))
                await _serve(config, flags, folder, state, openbao)


@asynccontextmanager
async def _ended_by_signals() -> AsyncIterator[None]:
    """Cancel the block on SIGTERM or SIGINT, so that cleanup runs even before the server handles signals."""
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with background() as nursery:

            async def cancel_on_signal() -> None:
                async for signal_number in signals:
                    nursery.cancel_scope.cancel(reason=signal.Signals(signal_number).name)

            nursery.start_soon(cancel_on_signal)
            yield


async def _serve(config: Config, flags: Flags, folder: Folder, state: DevState, openbao: OpenBao) -> None:
    if flags.listen_address == Flags().listen_address:
        flags = attrs.evolve(flags, listen_address=f"{HOST}:{state.api_port}")
    # A single-node cluster that no other node should join: on loopback, on any port, with the ID stored in its data.
    flags = attrs.evolve(flags, ring_instance_id="dev", ring_instance_addr=HOST, ring_instance_port=0)
    flags = attrs.evolve(flags, config_path=str(folder.server_config))
    send, receive = trio.open_memory_channel[Running](1)

    async def print_welcome_when_started() -> None:
        running = await receive.receive()
        async with background(partial(_welcome, running, flags, folder, state, openbao)):
            await running.stopping.wait()  # requests fail once the server is stopping

    async with background(print_welcome_when_started):
        # The environment was generated above, so there is no file with variables to look for.
        sources = Sources(config_path=folder.server_config, env_path=None, process=config.environ)
        await serve(config, flags, sources=sources, started=send.send_nowait)


def _own_tls(flags: Flags) -> ssl.SSLContext:
    """Return the TLS context for requests to this server, whose certificate may be self-signed."""
    server_certificate_der = b""
    if flags.tls_cert_file:
        server_certificate_der = leaf_first(PkiFile.read(flags.tls_cert_file).certificates)[0].public_bytes(
            Encoding.DER
        )
    return peer_context(of_files(flags, TlsConfig()), server_certificate_der)


async def _welcome(running: Running, flags: Flags, folder: Folder, state: DevState, openbao: OpenBao) -> None:
    """Create the API tokens, print the banner, and issue the first certificate if the flags ask for it."""
    url = running.urls[0].rstrip("/")
    # Everything is on the loopback address, which a proxy from the environment can't reach.
    async with ApiClient(base_url=url, verify=_own_tls(flags), timeout=_TIMEOUT, trust_env=False) as api:
        await api.call("GET", "/ready", {}, {200})  # the server accepts requests before it has loaded its storage
        bearer = await api.token(state.api_key, state.bearer)
        acme_bearer = await api.token(state.api_key, state.acme_bearer, domains=["example.test", "*.example.test"])
        state = attrs.evolve(state, bearer=bearer, acme_bearer=acme_bearer, api_port=urlsplit(url).port or 0)
        folder.save(state)
        say(banner(url, state, openbao, await api.acme_key(acme_bearer), folder))
        domain = flags.dev_first_certificate
        if domain:
            say(f"First certificate (-dev.first-certificate={domain}):")
            try:
                with (
                    Trail(domain, sys.stdout) as progress_printer,
                    running.services.progress.watched_by(progress_printer.see),
                ):
                    response = await api.certificate(domain, bearer)
            except DevFailed as error:
                say(f"The first certificate was not issued: {error}")
            else:
                say(describe(response["cert"]))
        say("Press Ctrl-C to stop the server.")


def config_of(folder: Folder, state: DevState, openbao: OpenBao) -> dict[str, Any]:
    """Return the content of `config.yml`."""
    return {
        "common": {
            "api_key_hash": hash_secret(state.api_key),
            "rootpath_account": str(folder.accounts),
            "rootpath_certificate": str(folder.certificates),
        },
        "acme_server": {
            "url": f"https://localhost:{state.acme_port}",  # some clients want a name, not an address
            "listen_address": f"{HOST}:{state.acme_port}",
        },
        "issuer": {
            ISSUER: {"ca_dir_url": openbao.ca_directory, "dns_challenge": "rfc2136"},
            **_added_issuers(folder),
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


def _added_issuers(folder: Folder) -> dict[str, Any]:
    """Return the issuers that the user added to config.yml to try other CAs. An invalid file is moved aside."""
    try:
        issuers = dict(yaml.safe_load(folder.server_config.read_text())["issuer"])
        return {name: settings for name, settings in issuers.items() if name != ISSUER}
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


def environ_of(process: Mapping[str, str], state: DevState, nameserver: tuple[str, int]) -> dict[str, str]:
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
    return {name: value for name, value in process.items() if not name.startswith(_FOREIGN)} | dns_variables


_SAMPLE = "www.example.test"
_OWNER = "dev"
_TIMEOUT = 60.0  # includes issuance
_READY = 60.0  # for the server to become ready, and then the leader
_AGAIN = 0.05


def say(text: str) -> None:
    """Print a text immediately, even if standard output is a pipe."""
    print(text, flush=True)


def banner(url: str, state: DevState, openbao: OpenBao, acme: Mapping[str, str], folder: Folder) -> str:
    """Return the text to print once the server is ready; its curl commands work as printed.

    `eab_credentials` belong to a token for example.test, and include the URL of the ACME directory.
    """
    retention_note = "kept for the next run" if folder.kept else "deleted at the end; use -dev.data=DIR to keep it"
    auth_option = f"-H 'Authorization: Bearer {state.bearer}'"
    body = json.dumps({"domain": _SAMPLE, "issuer": ISSUER})
    certbot_dir = folder.path / "certbot"
    curl = "curl -sSk" if url.startswith("https:") else "curl -sS"  # the certificate may be self-signed
    certbot_dir_options = " ".join(
        f"--{name}-dir {shlex.quote(str(certbot_dir))}" for name in ("config", "work", "logs")
    )
    return f"""
ACME Manager is running in development mode, with OpenBao as storage and CA. For trying things out, not for production.

  Web UI         {url}/ui/    (log in with the API key or the token)
  API            {url}/api/v1
  Documentation  {url}/swagger
  Metrics        {url}/metrics
  API token      {state.bearer}
  Admin API key  {state.api_key}
  CA directory   {openbao.ca_directory}
  ACME server    {acme["directory"]}
  CA root        {folder.root_certificate}
  Data           {folder.path} ({retention_note})

Issue a certificate, then read it (any name works; the private key is in the response):

  {curl} {url}/api/v1/certificate {auth_option} -H 'Content-Type: application/json' -d '{body}'
  {curl} {url}/api/v1/certificate/{ISSUER}/{_SAMPLE} {auth_option}

Or use any ACME client, such as certbot (for names under example.test; no challenge is required):

  REQUESTS_CA_BUNDLE={shlex.quote(str(folder.root_certificate))} certbot certonly -n --agree-tos -m a@example.test \\
    --standalone --server {acme["directory"]} --eab-kid {acme["kid"]} \\
    --eab-hmac-key {acme["hmac_key"]} {certbot_dir_options} -d {_SAMPLE}
"""


def describe(chain: str) -> str:
    """Return names, issuer and expiry of the first certificate in a PEM text."""
    leaf = describe_chain(chain)[0]
    issuer = leaf.issuer.removeprefix("CN=")
    expiry = f"{leaf.not_after:%Y-%m-%d %H:%M} UTC"
    return f"  names    {', '.join(leaf.names)}\n  issuer   {issuer}\n  expires  {expiry}\n"


class Trail:
    """Prints the steps of an issuance: as one growing line on a terminal, otherwise as one line per step."""

    def __init__(self, domain: str, out: TextIO) -> None:
        self._domain = domain
        self._out = out
        self._grows = out.isatty()
        self._began = time.monotonic()
        self._steps: list[Step] = []

    def see(self, id: CertificateId, step: Step) -> None:
        """Show a step, unless it belongs to another certificate."""
        if id.domain == self._domain:
            self._steps.append(step)
            self._show(f"{time.monotonic() - self._began:.2f} s")

    def _show(self, elapsed: str) -> None:
        if self._grows:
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
        if self._grows and self._steps:
            self._out.write("\n")


class ApiClient(httpx.AsyncClient):
    """API client for the development server. Each call raises DevModeFailed for an unexpected response."""

    async def token(self, api_key: str, bearer: str, **limits: list[str]) -> str:
        """Return the last run's bearer value if it is still valid, otherwise that of a new token."""
        if bearer and (await self.call("GET", "/api/v1/token/self", _bearer(bearer), {200, 401})).status_code == 200:
            return bearer
        body = {"username": _OWNER, "scope": ["create", "read", "update", "delete"], **limits}
        response = await self.call("POST", "/api/v1/token", {"X-API-Key": api_key}, {200, 201}, body)
        return str(response.json()["token"])

    async def acme_key(self, bearer: str) -> dict[str, str]:
        """Return a token's EAB credentials."""
        response = await self.call("POST", "/api/v1/token/self/acme-key", _bearer(bearer), {200})
        credentials: dict[str, str] = response.json()
        return credentials

    async def certificate(self, domain: str, bearer: str) -> dict[str, Any]:
        """Request a certificate, or return the existing one."""
        body = {"domain": domain, "issuer": ISSUER}
        response = await self.call("POST", "/api/v1/certificate", _bearer(bearer), {200, 201, 409}, body)
        if response.status_code == 409:
            response = await self.call("GET", f"/api/v1/certificate/{ISSUER}/{domain}", _bearer(bearer), {200})
        certificate: dict[str, Any] = response.json()
        return certificate

    async def call(
        self, method: str, path: str, headers: Mapping[str, str], expected: set[int], body: Any = None
    ) -> httpx.Response:
        """Send a request and return the response, retrying while the server is not ready (HTTP 503)."""
        deadline = trio.current_time() + _READY
        try:
            while True:
                response = await self.request(method, path, headers=headers, json=body)
                if response.status_code != 503 or trio.current_time() >= deadline:
                    break
                await trio.sleep(_AGAIN)
        except httpx.HTTPError as error:
            raise DevFailed(f"{method} {path}: {type(error).__name__} {error}".rstrip()) from error
        if response.status_code not in expected:
            raise DevFailed(f"{method} {path} returned {response.status_code}: {response.text[:500].strip()}")
        return response


def _bearer(bearer: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {bearer}"}


_ATTEMPTS = 3
_STORAGE_PATIENCE = 30.0  # 0.7 s is normal on an idle machine
_PORT_TAKEN = "address already in use"
CA = "pki"
ISSUER = "dev"  # the development CA's name in the configuration

_CA_POLICY = f"""
path "{CA}/config/cluster" {{ capabilities = ["update"] }}
path "{CA}/config/acme" {{ capabilities = ["update"] }}
"""


class OpenBao(msgspec.Struct, frozen=True):
    """The address of the running OpenBao, which is both storage and CA."""

    url: str
    port: int

    @property
    def ca_directory(self) -> str:
        """The URL of the ACME directory (RFC 8555 section 7.1.1)."""
        return f"{self.url}/v1/{CA}/acme/directory"


@asynccontextmanager
async def open_openbao(folder: Folder, state: DevState, resolver: tuple[str, int]) -> AsyncIterator[OpenBao]:
    """Run a ready OpenBao for the duration of the block. Its CA queries `resolver` for TXT records.

    Raises EmbeddedStorageFailed and DevModeFailed if OpenBao does not start.
    """
    async with open_storage_folder(folder.storage) as storage, AsyncExitStack() as stack:
        _take_over(folder, storage)
        port = await _start(stack, storage, folder, state)
        operator = VaultConfig.embedded(storage.socket, state.operator_role_id, state.operator_secret_id)
        try:
            async with Keeper(operator) as admin_client:
                for path, value in ca_settings(port, resolver):
                    await admin_client.call("POST", path, value)
                root = (await admin_client.call("GET", f"{CA}/cert/ca"))["data"]["certificate"]
        except (NoResponse, ErrorResponse) as error:
            raise DevFailed(f"the development CA could not be set up: {error}") from error
        replace_text(folder.root_certificate, f"{root}\n")  # the newline lets users append other certificates
        yield OpenBao(f"http://{HOST}:{port}", port)


async def _start(stack: AsyncExitStack, storage: StorageFolder, folder: Folder, state: DevState) -> int:
    """Start OpenBao and return its port. Try the last run's port first, then others, as a free port may get taken."""
    if not folder.unseal_key.exists():
        with replacement(folder.unseal_key) as file:
            file.write(secrets.token_bytes(32))
    keys = StorageKeys(
        seal=folder.unseal_key.read_bytes(),
        seal_id="dev",
        manager=AppRole(state.role_id, state.secret_id),
        keeper=AppRole(state.operator_role_id, state.operator_secret_id),
    )
    metrics = EmbeddedMetrics(CollectorRegistry())
    for attempt in range(_ATTEMPTS):
        port = free_port(state.openbao_port if attempt == 0 else 0)
        node = StorageNode(folder=storage, keys=keys, place=None, additions=_additions(port))
        try:
            supervisor = await stack.enter_async_context(open_embedded(node, metrics))
        except EmbeddedStorageFailed as error:
            if _PORT_TAKEN not in str(error) or attempt == _ATTEMPTS - 1:
                raise
        else:
            with trio.move_on_after(_STORAGE_PATIENCE):
                await supervisor.usable.wait()
                return port
            break
    raise DevFailed(f"OpenBao is not ready after {_STORAGE_PATIENCE:g} s; its log is {storage.log}")


def _take_over(folder: Folder, storage: StorageFolder) -> None:
    """Copy OpenBao's database from the location that earlier releases used. The original is not changed."""
    if folder.former_data.exists() and storage.completed is None:
        storage.start_anew()
        shutil.copytree(folder.former_data, storage.data, dirs_exist_ok=True)
        storage.complete(DataMarker(node_id="dev"))


def _additions(port: int) -> Additions:
    """Return the OpenBao settings that create the development CA and its listener."""
    mount = {
        "max_lease_ttl": "87600h",
        "passthrough_request_headers": ["If-Modified-Since"],
        "allowed_response_headers": ["Last-Modified", "Replay-Nonce", "Link", "Location"],
    }
    root = {"common_name": "ACME Manager development root", "key_type": "ec", "key_bits": 256, "ttl": "87600h"}
    role = {"allow_any_name": True, "key_type": "any", "max_ttl": "720h", "no_store": False}
    return Additions(
        listeners=[{"tcp": {"address": f"{HOST}:{port}", "tls_disable": True}}],
        requests=[
            update(f"sys/mounts/{CA}", {"type": "pki", "config": mount}),
            update(f"{CA}/root/generate/internal", root),
            update(f"{CA}/roles/acme", role),
        ],
        keeper_policy=_CA_POLICY,
    )


def ca_settings(port: int, resolver: tuple[str, int]) -> list[tuple[str, Mapping[str, Any]]]:
    """Return the ordered API paths and values that set the CA's current URL and its DNS resolver."""
    pki_url = f"http://{HOST}:{port}/v1/{CA}"
    host, dns_port = resolver
    acme = {
        "enabled": True,
        "dns_resolver": f"{host}:{dns_port}",
        "default_directory_policy": "role:acme",
        "allowed_roles": ["acme"],
    }
    return [(f"{CA}/config/cluster", {"path": pki_url, "aia_path": pki_url}), (f"{CA}/config/acme", acme)]
