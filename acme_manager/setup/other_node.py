"""Another node, as a host sees it that has nothing yet: no key, no token, and no CA to trust.

So certificates are not verified. Nothing secret is sent, and invitations are encrypted and protected by their code:
what the host needs is one text that only the holder of the code can read (domain/invitation_code.py).
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import httpx
import msgspec

from acme_manager.config import dotenv
from acme_manager.config.document import read_document
from acme_manager.config.warnings import texts_in
from acme_manager.domain.encoding import object_in
from acme_manager.errors import AcmeManagerError, Conflict, InvalidRequest, Unavailable
from acme_manager.setup.files import Places, shared, write
from acme_manager.util.files import read_text

PORT = 8989
_PATIENCE = 20.0
_ALIVE = ("ACTIVE", "JOINING")


class RingMember(msgspec.Struct, frozen=True, kw_only=True):
    """A node in `/ring`; the fields that matter here."""

    id: str
    state: str
    leader: bool = False
    address: str = ""
    url: str = ""


class _Ring(msgspec.Struct, frozen=True):
    shards: Sequence[RingMember]


class OtherNode:
    """A node at a host, `host:port` or URL, with TLS if it has that. Raises InvalidRequest."""

    def __init__(self, where: str) -> None:
        host = f"[{where}]" if where.count(":") > 1 and "[" not in where and "/" not in where else where
        if "://" not in where:
            host = f"https://{host}" if re.search(r":[0-9]+$", host) else f"https://{host}:{PORT}"
        try:
            httpx.URL(host)
        except httpx.InvalidURL as error:
            raise InvalidRequest(f"'{where}' is not a host, host:port or URL: {error}", "command line") from None
        self.url = host.rstrip("/")
        self._ways = [self.url]  # to try, until one has worked
        if not where.startswith("https:"):
            scheme, _, rest = self.url.partition("://")
            self._ways.append(f"{'http' if scheme == 'https' else 'https'}://{rest}")

    def members(self) -> Sequence[RingMember]:
        """Return the nodes of its cluster that are alive. Raises Unavailable and AcmeManagerError."""
        found = msgspec.json.decode(self._ask("GET", "/ring"), type=_Ring).shards
        return [one for one in found if one.state in _ALIVE]

    def take(self, id: str) -> str:
        """Take an invitation, which works once. Raises what `members` does."""
        return self._ask("POST", f"/api/v1/invitation/{id}").decode()

    def _ask(self, method: str, path: str) -> bytes:
        response, trouble = self._request(method, path)
        if response is None:
            raise Unavailable(
                f"{self.url} can't be reached: {trouble}. Check the address, and that ACME Manager is running on that "
                "node"
            )
        if response.is_success:
            return response.content
        detail = (object_in(response.content) or {}).get("detail")
        raise AcmeManagerError(
            str(detail or "")
            or f"{self.url} returned HTTP {response.status_code}: check that the address is an ACME Manager node"
        )

    def _request(self, method: str, path: str) -> tuple[httpx.Response | None, str]:
        """Return the response, or why there is none. A node with TLS alone answers plain requests with an error."""
        response, trouble = None, ""
        with httpx.Client(verify=False, trust_env=False, timeout=_PATIENCE) as client:  # noqa: S501 see above
            for url in self._ways:
                try:
                    found = client.request(method, f"{url}{path}")
                except httpx.HTTPError as error:
                    trouble = trouble or str(error)
                    continue
                if response is None or found.is_success:
                    response, self.url = found, url
                if found.is_success:
                    self._ways = [url]
                    break
        return response, trouble


def has_tls(host: str) -> bool:
    """Return whether a node answers there with TLS."""
    node = OtherNode(host)
    with suppress(AcmeManagerError):
        return bool(node.members()) and node.url.startswith("https:")
    return False


_LARGEST = 1 << 18  # bytes; a file that the configuration names, such as a CA bundle


class Bundle(msgspec.Struct, frozen=True, kw_only=True):
    """The files of a node. `others` are those in the same folder that the first two name, by their relative paths.

    `flags` are those of the service that all nodes need. `elsewhere` are further files, which people have to copy.
    """

    folder: str
    config: bytes
    env: bytes
    others: Mapping[str, bytes]
    flags: Sequence[str] = ()
    elsewhere: Sequence[str] = ()

    @classmethod
    def pack(cls, places: Places) -> Bundle:
        """Read the files of this node. Raises ConfigInvalid and OSError."""
        config = read_document(places.config, "config-path")
        env = read_text(places.env) if places.env.exists() else ""
        flags = shared(places.service_flags())
        texts = [text for _, text in texts_in(config.content)]
        texts += [*dotenv.parse(env).values(), *(one.rpartition("=")[2] for one in flags)]
        named = sorted({Path(text.removeprefix("file:")) for text in texts if text.removeprefix("file:")[:1] == "/"})
        files = [one for one in named if _is_file(one)]
        inside = [one for one in files if one.is_relative_to(places.folder) and one.stat().st_size < _LARGEST]
        return cls(
            folder=str(places.folder),
            config=config.raw,
            env=env.encode(),
            others={str(one.relative_to(places.folder)): one.read_bytes() for one in inside},
            flags=flags,
            elsewhere=[str(one) for one in (*files, *places.drop_ins()) if one not in inside],
        )

    def flags_in(self, places: Places) -> list[str]:
        """Return the flags, which then name this node's folder."""
        return [one.replace(f"{self.folder}/", f"{places.folder}/") for one in self.flags]

    def unpack(self, places: Places) -> list[Path]:
        """Write the files, and return their paths. Those that name the other node's folder then name this one's.

        Raises Conflict, and writes none, if there is another file in the place of one.
        """
        old, new = f"{self.folder}/".encode(), f"{places.folder}/".encode()
        written = []
        for name, content in self.others.items():
            path = places.folder / name
            if not path.resolve().is_relative_to(places.folder.resolve()):
                raise InvalidRequest(
                    f"the invitation was rejected, because it would write the file {name} outside the configuration "
                    "directory. It may have been altered: run `acme-manager-server invite` on a running node to "
                    "create a new invitation",
                    "code",
                )
            path.parent.mkdir(parents=True, exist_ok=True)
            written.append((path, content))
        written += [(places.env, self.env.replace(old, new)), (places.config, self.config.replace(old, new))]
        taken = [str(path) for path, content in written if path.exists() and path.read_bytes() != content]
        if taken:
            raise Conflict(
                f"{', '.join(taken)} would be overwritten: move the files away, then run "
                "`acme-manager-server invite` on a running node, and join with the new invitation"
            )
        for path, content in written:
            write(path, content)
        return [path for path, _ in written]


def _is_file(path: Path) -> bool:
    try:
        return path.is_file()
    except OSError:  # it is a text of another kind, which is too long for a path
        return False
