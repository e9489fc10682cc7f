"""Contacts a cluster node from a new host, which has no key, no token and no trusted CA yet.

TLS certificates are therefore not verified. Nothing secret is sent, and an invitation is encrypted and authenticated
with its code, so only the holder of the code can read it (domain/access/invitation_code.py).
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import httpx
import msgspec

from acme_manager.common.config import dotenv
from acme_manager.common.config.document import read_yaml_document
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import AcmeManagerError, Conflict, InvalidRequest, Unavailable
from acme_manager.common.installation.files import ServerInstallationPaths, select_cluster_wide_flags
from acme_manager.common.installation.referenced_files import list_referenced_files
from acme_manager.common.util.files import read_text_file
from acme_manager.domain.text.encoding import parse_json_object_or_none

DEFAULT_SERVER_PORT = 8989
_REQUEST_TIMEOUT_SECONDS = 20.0
_LIVE_STATES = ("ACTIVE", "JOINING")


class RingMember(msgspec.Struct, frozen=True, kw_only=True):
    """A node in the response of `/ring`, with only the fields that are needed here."""

    id: str
    state: str
    leader: bool = False
    address: str = ""
    url: str = ""


class _RingStatusResponse(msgspec.Struct, frozen=True):
    shards: Sequence[RingMember]


class UnauthenticatedNodeClient:
    """HTTP client for the public endpoints of a node at a host, `host:port` or URL. Uses TLS if the node supports it.

    The constructor raises InvalidRequest for an invalid address.
    """

    def __init__(self, address: str) -> None:
        is_bare_ipv6 = address.count(":") > 1 and "[" not in address and "/" not in address
        host = f"[{address}]" if is_bare_ipv6 else address
        if "://" not in address:
            host = f"https://{host}" if re.search(r":[0-9]+$", host) else f"https://{host}:{DEFAULT_SERVER_PORT}"
        try:
            httpx.URL(host)
        except httpx.InvalidURL as error:
            raise InvalidRequest(f"'{address}' is not a host, host:port or URL: {error}", "command line") from None
        self.url = host.rstrip("/")
        self._candidate_urls = [self.url]  # tried in order until one works
        if not address.startswith("https:"):
            scheme, _, rest = self.url.partition("://")
            self._candidate_urls.append(f"{'http' if scheme == 'https' else 'https'}://{rest}")

    def fetch_live_members(self) -> Sequence[RingMember]:
        """Return the live nodes of this node's cluster. Raises Unavailable and AcmeManagerError."""
        members = msgspec.json.decode(self._fetch_response_body("GET", "/ring"), type=_RingStatusResponse).shards
        return [member for member in members if member.state in _LIVE_STATES]

    def redeem_invitation(self, invitation_id: str) -> str:
        """Fetch an encrypted invitation, which works only once. Raises Unavailable and AcmeManagerError."""
        return self._fetch_response_body("POST", f"/api/v1/invitation/{invitation_id}").decode()

    def _fetch_response_body(self, method: str, path: str) -> bytes:
        response, error_message = self._request_with_scheme_fallback(method, path)
        if response is None:
            raise Unavailable(
                f"{self.url} can't be reached: {error_message}. Check the address, and that ACME Manager is running "
                "on that node"
            )
        if response.is_success:
            return response.content
        detail = (parse_json_object_or_none(response.content) or {}).get("detail")
        raise AcmeManagerError(
            str(detail or "")
            or f"{self.url} returned HTTP {response.status_code}: check that the address is an ACME Manager node"
        )

    def _request_with_scheme_fallback(self, method: str, path: str) -> tuple[httpx.Response | None, str]:
        """Try each candidate URL, and return the response (None if there is none) and the first connection error.

        An error status doesn't end the search, because a TLS-only node answers plain requests with an error.
        """
        response = None
        error_message = ""
        with httpx.Client(verify=False, trust_env=False, timeout=_REQUEST_TIMEOUT_SECONDS) as client:  # noqa: S501 see above
            for url in self._candidate_urls:
                try:
                    candidate_response = client.request(method, f"{url}{path}")
                except httpx.HTTPError as error:
                    error_message = error_message or str(error)
                    continue
                if response is None or candidate_response.is_success:
                    response = candidate_response
                    self.url = url
                if candidate_response.is_success:
                    self._candidate_urls = [url]
                    break
        return response, error_message


def is_node_serving_tls(host: str) -> bool:
    """Return True if a node at this address responds over TLS."""
    node = UnauthenticatedNodeClient(host)
    with suppress(AcmeManagerError):
        return bool(node.fetch_live_members()) and node.url.startswith("https:")
    return False


_MAX_BUNDLED_FILE_BYTES = 1 << 18  # for a file that the configuration names, such as a CA bundle


class NodeConfigBundle(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration files that an invitation carries to a new node.

    `others` has the files in the configuration directory that `config` and `env` refer to, by relative path. `flags`
    are the service flags that all nodes need. `elsewhere` lists further files, which the administrator must copy.
    """

    folder: str
    config: bytes
    env: bytes
    others: Mapping[str, bytes]
    flags: Sequence[str] = ()
    elsewhere: Sequence[str] = ()

    @classmethod
    def from_installation(cls, places: ServerInstallationPaths) -> NodeConfigBundle:
        """Read the files of this node. Raises ConfigInvalid and OSError."""
        config = read_yaml_document(places.config, "config-path")
        env = read_text_file(places.env) if places.env.exists() else ""
        flags = select_cluster_wide_flags(places.read_service_flags())
        files = list_referenced_files(config.content, places.config_dir, dotenv.parse_dotenv(env), flags)
        bundled_files = [
            path
            for path in files
            if path.is_relative_to(places.config_dir) and path.stat().st_size < _MAX_BUNDLED_FILE_BYTES
        ]
        return cls(
            folder=str(places.config_dir),
            config=config.raw,
            env=env.encode(),
            others={str(path.relative_to(places.config_dir)): path.read_bytes() for path in bundled_files},
            flags=flags,
            elsewhere=[str(path) for path in (*files, *places.list_systemd_drop_ins()) if path not in bundled_files],
        )

    def relocate_flags(self, places: ServerInstallationPaths) -> list[str]:
        """Return the flags, with paths in the inviting node's directory changed to this node's directory."""
        return [word.replace(f"{self.folder}/", f"{places.config_dir}/") for word in self.flags]

    def write_files(self, places: ServerInstallationPaths) -> list[Path]:
        """Write the files and return their paths. References to the inviting node's directory are rewritten.

        Raises Conflict, before writing any file, if a file with different content would be overwritten.
        """
        source_prefix = f"{self.folder}/".encode()
        target_prefix = f"{places.config_dir}/".encode()
        files = []
        for name, content in self.others.items():
            path = places.config_dir / name
            if not path.resolve().is_relative_to(places.config_dir.resolve()):
                raise InvalidRequest(
                    f"the invitation was rejected, because it would write the file {name} outside the configuration "
                    "directory. It may have been altered: run `acme-manager-server invite` on a running node to "
                    "create a new invitation",
                    "code",
                )
            path.parent.mkdir(parents=True, exist_ok=True)
            files.append((path, content))
        files += [
            (places.env, self.env.replace(source_prefix, target_prefix)),
            (places.config, self.config.replace(source_prefix, target_prefix)),
        ]
        conflicting_paths = [str(path) for path, content in files if path.exists() and path.read_bytes() != content]
        if conflicting_paths:
            raise Conflict(
                f"{', '.join(conflicting_paths)} would be overwritten: move the files away, then run "
                "`acme-manager-server invite` on a running node, and join with the new invitation"
            )
        for path, content in files:
            write_config_file_atomically(path, content)
        return [path for path, _ in files]
