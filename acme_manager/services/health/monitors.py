"""What a node notices that people have to do something about: each time, a sentence that says what.

`Duties.watch` has them look now and then. `/ready`, a metric and messages show what they return, by a name of its own;
what nobody has to care about has none. `NodeWatch` tells the other nodes what they compare.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from pathlib import Path

import attrs
import msgspec
import structlog
import trio
from cryptography import x509
from cryptography.x509.oid import NameOID
from prometheus_client import CollectorRegistry, Gauge

from acme_manager.config.embedded import EmbeddedConfig
from acme_manager.config.model import Config, Flags
from acme_manager.config.warnings import trusted_files
from acme_manager.domain.clock_skew import SKEW, ClockSteps
from acme_manager.domain.request import listed
from acme_manager.domain.sizes import ENTRY
from acme_manager.domain.times import span
from acme_manager.domain.token import SOON, ends_soon
from acme_manager.observability.recent_warnings import Warned, memory
from acme_manager.ports import Clock, Cluster, RingPort
from acme_manager.ring.seeds import SeedLookup, parse_seed
from acme_manager.services.health.readiness import Findings
from acme_manager.services.runtime.settings import Settings
from acme_manager.services.state.tables import Fact
from acme_manager.storage.login import SecretIdLife
from acme_manager.util.clock import SystemClock
from acme_manager.util.files import state_of_files
from acme_manager.util.pki_files import PkiFile, leaf_first

_log = structlog.get_logger(__name__)

ABSENT = 86400.0  # seconds for which a member is missing; a host that was invited may take some time
ROLLOUT = 900.0  # seconds for which nodes differ; people change one after the other
_OPEN = "anyone who can reach the gossip port can join the cluster, read and change its state, and stop it"
_FEW_LOGINS = 20  # enough for two weeks of a token_max_ttl of a day, and some starts


class Lasting:
    """What has been found each time for so many seconds."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._since: dict[str, float] = {}

    def of(self, found: Iterable[str]) -> list[str]:
        """Return that part of what is found now."""
        now = trio.current_time()
        self._since = {one: self._since.get(one, now) for one in found}
        return [one for one, since in self._since.items() if now - since >= self._seconds]


async def absent_members(settings: Settings, cluster: Cluster, lasting: Lasting) -> Findings:
    """Look for addresses in `common.ring_members` at which there is no node.

    New nodes would look for them, and `invite` hands them on.
    """
    named = _addresses(settings.common.ring_members)
    there = _addresses(one["address"] for one in cluster.members() if one.get("address"))
    # Where nodes advertise other addresses than those in the list, nobody can tell.
    gone = lasting.of(sorted(named - there) if there <= named and cluster.leader() is not None else ())
    if not gone:
        return {}
    return {"members": f"no node has been running at {listed(gone)} for a day"}


def _addresses(members: Iterable[str]) -> set[str]:
    seeds = map(parse_seed, members)
    return {seed.host for seed in seeds if seed.lookup is SeedLookup.LITERAL}


async def differing_issuers(cluster: Cluster, watch: NodeWatch, lasting: Lasting) -> Findings:
    """Look for issuers that not all nodes have in their `config.yml`, or under whose name they have different CAs.

    All nodes say the same about it.
    """
    there = sorted(one["name"] for one in cluster.members() if one.get("state") == "ACTIVE")
    differing = dict(_differing({name: found for name in there if (found := watch.issuers_of(name))}))
    alike = defaultdict[str, list[str]](list)
    for issuer in lasting.of(differing):
        alike[differing[issuer]].append(issuer)
    if not alike:
        return {}
    return {"issuers": "; ".join(f"{listed(issuers)}: {where}" for where, issuers in alike.items())}


def _differing(told: Mapping[str, Mapping[str, str]]) -> Iterator[tuple[str, str]]:
    """Yield each issuer that differs, and on which nodes. `told`: the CA of each issuer, by node."""
    for issuer in sorted({name for issuers in told.values() for name in issuers}):
        nodes = defaultdict[str, list[str]](list)
        for node, issuers in told.items():
            nodes[issuers.get(issuer, "")].append(node)
        without = nodes.pop("", None)
        where = [f"missing on {listed(without)}"] if without else []
        if len(nodes) > 1:
            where.append(f"points to one CA on {', and to another CA on '.join(map(listed, nodes.values()))}")
        if where:
            yield issuer, ", ".join(where)


async def strangers(cluster: Cluster) -> Findings:
    """Look for nodes of another cluster that use this one's key."""
    found = cluster.statistics().get("strangers")
    if not found:
        return {}
    return {"strangers": f"these nodes have this cluster's gossip key, but different storage: {listed(found)}"}


async def encryption(cluster: Cluster) -> Findings:
    """Look whether other hosts can reach the ring, which has no key."""
    return {"encryption": _OPEN} if cluster.statistics().get("unencrypted_and_reachable") else {}


async def secret_id(
    life_of: Callable[[], Awaitable[SecretIdLife | None]], clock: Clock, ends: dict[str, float]
) -> Findings:
    """Look whether this node can't log in at Vault much longer. `ends` is that of the dependencies."""
    life, now = await life_of() or SecretIdLife(), clock.now()
    ends.pop("secret id", None)
    why = ""
    if life.logins <= _FEW_LOGINS:
        left = f"can be used for {life.logins:g} more logins, and each restart uses one login"
        why = left if life.logins else "is used up or was destroyed, so the next login will fail"
    if life.period is not None:
        end = life.period[1]
        ends["secret id"] = end.timestamp()
        if ends_soon(*life.period, min(now, end - timedelta.resolution)):  # also once it has ended
            why = f"{'expires' if now < end else 'expired'} on {end:%-d %b %Y}"
    return {"secret id": f"the secret ID {why}"} if why else {}


async def left_storage(config_path: str, certificates: Sized) -> Findings:
    """Look whether the Vault has no certificates, while embedded storage has data that was left behind."""
    left = _embedded_storage(config_path)
    if left is None or certificates:
        return {}
    return {"storage move": f"the Vault has no certificates, but the embedded storage in {left} still has data"}


def _embedded_storage(config_path: str) -> Path | None:
    """Return where `init` puts it, in either of its places, if there is any."""
    places = (EmbeddedConfig().path, Path(config_path).absolute().parent / "storage")
    return next((one for one in places if os.access(one / "data" / "complete", os.F_OK)), None)


CLOCK = "clock"  # the fact that has what a node's clock shows, in Unix seconds
_TELL_EVERY = 60.0  # seconds between two of these
_SHAPE = re.compile(rb"\d{1,11}")
_FRESH = 180.0  # seconds for which one counts: then its node is gone, or too busy

StorageClock = Callable[[float], datetime | None]
"""What storage's clock shows, if storage has answered within so many seconds."""


class _Told(msgspec.Struct, frozen=True):
    """What another node has published. `at` is the monotonic time at which it came; None: it may be old."""

    text: bytes
    at: float | None = None


class ClockWatch:
    """Compares this node's clock with the monotonic one, which nobody can set, with storage's, and with other nodes'.

    A wrong clock is not corrected here. What it has done by then is undone where dates are read (domain/clock_skew.py),
    and nothing is destroyed on its word alone (`Clock.passed`). `jumped` has what to call when the clock was set, or
    the machine has slept.
    """

    def __init__(self, clock: SystemClock, storage: StorageClock, ring: RingPort) -> None:
        self._clock, self._storage, self._shown = clock, storage, Fact(ring, CLOCK)
        self._steps = ClockSteps()
        self._looked = self._told = float("-inf")
        self._nodes: dict[str, _Told] = {}
        self.jumped: list[Callable[[], None]] = []

    async def look(self) -> Findings:
        """Return the part `clock` of `/ready`, which is there only if somebody has to do something."""
        now, at, since = trio.current_time(), self._clock.now(), self._looked
        self._looked = now
        if now >= self._told + _TELL_EVERY:
            self._told = now
            self._shown.tell(b"%d" % at.timestamp())
        if step := self._steps.step(at.timestamp(), now):
            self._jump(step)
            since = now  # what others have said before a sleep is old
        others = dict(self._others(now, since))
        self._clock.look(now, others.values())
        off = {name: (at - other).total_seconds() for name, other in others.items()}
        said = [f"{_in_words(seconds)} the clock of {name}" for name, seconds in off.items() if abs(seconds) > SKEW]
        if not said:
            return {}
        return {CLOCK: f"this node's clock is {', and '.join(said)}"}

    def _jump(self, step: float) -> None:
        _log.warning(
            "the system clock jumped: it was set, or the machine was suspended",
            jump=f"{span(abs(step))} {'ahead' if step > 0 else 'back'}",
            remedy=(
                "Run timedatectl. If the time is right, no action is needed. If the clock is ahead, correct it within "
                "a day. After that, the server deletes API tokens that only look expired because of the wrong time"
            ),
        )
        self._nodes.clear()
        for call in self.jumped:
            call()

    def _others(self, now: float, since: float) -> Iterator[tuple[str, datetime]]:
        """Yield the names of other clocks, and what they show now."""
        if (storage := self._storage(now - since)) is not None:
            yield "storage", storage
        shown = {name: text for name, text in self._shown.others().items() if _SHAPE.fullmatch(text)}
        self._nodes = {name: told for name, told in self._nodes.items() if name in shown}
        for name, text in shown.items():
            told = self._nodes.setdefault(name, _Told(text))
            if told.text != text:
                told = self._nodes[name] = _Told(text, now)
            if told.at is not None and now < told.at + _FRESH:
                yield name, datetime.fromtimestamp(int(text) + now - told.at, UTC)


def _in_words(seconds: float) -> str:
    return f"{span(abs(seconds))} {'ahead of' if seconds > 0 else 'behind'}"


_PART = "expiry "
_SERVER, _VAULT = "server certificate", "storage.vault.url"
Shown = Callable[[], bytes]
_NOTICE = timedelta(days=60)  # for a CA: everything that it has issued has to be replaced before
_MANY = 10  # CAs in a file: one that has more is a collection, of which nobody uses all


def _certificate_files(config: Config, flags: Flags) -> Iterator[tuple[str, Path]]:
    """Yield all files with certificates that a server reads, each after the setting that names it."""
    tls = config.tls.with_flags(flags)
    own = {_SERVER: tls.cert_file, "CA of clients": tls.client_ca_file, "storage.vault.ca_file": config.vault.ca_file}
    yield from ((name, file) for name, file in own.items() if file is not None)
    for steps, file in trusted_files(config.issuers, config.ui):
        yield ".".join(map(str, steps)), file
    for one in filter(None, config.environ.get("LEGO_CA_CERTIFICATES", "").split(os.pathsep)):
        yield "LEGO_CA_CERTIFICATES", Path(one)


@attrs.define(kw_only=True, eq=False, repr=False)
class ExpiryWatch:
    """Reads the certificates in configured files, the server's own and the CAs that it trusts, and what Vault shows.

    A file that can't be read is reported by whoever uses it.
    """

    settings: Settings
    flags: Flags
    clock: Clock
    registry: CollectorRegistry
    ends: dict[str, float]  # Dependencies.ends
    vault: Shown
    _ends: Gauge = attrs.field(init=False)

    @_ends.default
    def _registered(self) -> Gauge:
        help = "Unix time at which the certificate in a configured file expires; for a CA bundle, the latest expiry"
        name = "acme_manager_certificate_file_expires_timestamp_seconds"
        return Gauge(name, help, ["setting"], registry=self.registry)

    async def look(self) -> Findings:
        """Return a part `expiry <setting>` of `/ready` for each file that somebody has to do something about."""
        found, now = dict[str, str | None](), self.clock.now()
        self._ends.clear()
        for part in [one for one in self.ends if one.startswith(_PART)]:
            del self.ends[part]
        for setting, path in (*_certificate_files(self.settings.config, self.flags), (_VAULT, None)):
            if path is None:
                certificates = _read(self.vault)
            else:
                certificates = await trio.to_thread.run_sync(_certificates_in, setting, path, state_of_files(path))
            if not certificates:
                continue
            last = max(one.not_valid_after_utc for one in certificates)
            self._ends.labels(setting).set(last.timestamp())
            self.ends[_PART + setting] = last.timestamp()
            notice = SOON if setting in {_SERVER, _VAULT} else _NOTICE
            if ending := [one for one in certificates if _is_due(one, certificates, now, notice)]:
                where = (
                    f"in {path}" if path else "and without this certificate of Vault, nothing can be stored or renewed"
                )
                found[_PART + setting] = f"{', '.join(_end_of(one, now) for one in ending)}, {where}"
        return found


@lru_cache(64)  # it is read anew when its `_state` has changed
def _certificates_in(setting: str, path: Path, _state: object) -> tuple[x509.Certificate, ...]:
    found = _read(path.read_bytes)
    return tuple(leaf_first(found)[:1]) if setting == _SERVER else found


def _read(source: Shown) -> tuple[x509.Certificate, ...]:
    try:
        return tuple(PkiFile(source()).certificates)
    except OSError:
        return ()


def _is_due(one: x509.Certificate, among: Sequence[x509.Certificate], now: datetime, notice: timedelta) -> bool:
    """Return whether a certificate ends soon or has ended, unless a collection has others that are valid."""
    if len(among) > _MANY and any(other.not_valid_after_utc > now + _NOTICE for other in among):
        return False
    end = one.not_valid_after_utc
    return end <= now or ends_soon(one.not_valid_before_utc, end, now, notice)


def _end_of(one: x509.Certificate, now: datetime) -> str:
    names, end = one.subject.get_attributes_for_oid(NameOID.COMMON_NAME), one.not_valid_after_utc
    subject = str(names[0].value) if names else one.subject.rfc4514_string()
    return f"'{subject}' {'expires' if end > now else 'expired'} on {end:%-d %b %Y}"


_EVERY = 10.0  # seconds
_MOST_WARNED = 20  # lines of which other nodes hear
_KEPT = 7  # samples: rates cover the last minute
_DIGITS = 12  # of each digest


class NodeWatch:
    """Traffic rates of this node, and what all nodes tell of their configuration, to compare it, and of their logs."""

    def __init__(self, ring: RingPort, settings: Settings) -> None:
        self._ring, self._settings, self._shown = ring, settings, Fact(ring, "config")
        self._warned = Fact(ring, "warned")
        self._samples = deque[tuple[float, Mapping[str, int]]](maxlen=_KEPT)

    async def run(self) -> None:
        """Sample the traffic and publish what others compare. Never returns."""
        while True:
            self._samples.append((trio.current_time(), dict(self._ring.statistics().get("traffic", {}))))
            self._shown.tell(self._fact())
            self._warned.tell(msgspec.json.encode(memory.latest()[:_MOST_WARNED]))
            await trio.sleep(_EVERY)

    def rates(self) -> Mapping[str, float]:
        """Return rates per second, by the names in the statistics' `traffic`; empty until there are two samples."""
        if len(self._samples) < 2:
            return {}
        (before, first), (now, last) = self._samples[0], self._samples[-1]
        return {name: (count - first.get(name, 0)) / (now - before) for name, count in last.items()}

    def warned(self) -> Mapping[str, Sequence[Warned]]:
        """Return what the log of each node has warned of, the latest first. It may name certificates of all owners."""
        found = {self._ring.name: memory.latest()}
        for node, told in self._warned.others().items():
            with suppress(msgspec.DecodeError):  # it has another version
                found[node] = msgspec.json.decode(told, type=tuple[Warned, ...])
        return found

    def _fact(self) -> bytes:
        """Return the configuration's digest, which is all that earlier releases write and read, and the issuers."""
        urls = {name: one.ca_dir_url.encode(errors="replace") for name, one in self._settings.issuers.items()}
        issuers = {name: hashlib.sha256(url).hexdigest()[:_DIGITS] for name, url in urls.items()}
        return (self.configuration.encode() + json.dumps(issuers).encode())[:ENTRY]  # a list that is cut says nothing

    @property
    def configuration(self) -> str:
        """The shortened digest of the `config.yml` in use."""
        return self._settings.config.digest[:_DIGITS]

    def configuration_of(self, member: str) -> str:
        """Return the same digest for any member; empty if it has not published one."""
        return (self._shown.of(member) or b"").decode(errors="replace")[:_DIGITS]

    def issuers_of(self, member: str) -> Mapping[str, str]:
        """Return a digest of the CA's address for each issuer of a member; empty if it has not published them."""
        try:
            return msgspec.json.decode((self._shown.of(member) or b"")[_DIGITS:], type=dict[str, str])
        except ValueError:
            return {}
