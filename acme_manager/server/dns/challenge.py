"""Computes the name and value of a dns-01 record, and the data to store for its removal. Does no network I/O.

See RFC 8555 section 8.4. Names are absolute, lower case, without the final dot.
"""

from __future__ import annotations

import hashlib
from base64 import b32encode

import attrs
import msgspec

from acme_manager.common.errors import DnsFailed
from acme_manager.common.ports.challenges import Challenge, ChallengeRecord
from acme_manager.domain.certificates.names import Identifier, IdentifierType
from acme_manager.domain.text.encoding import encode_base64url

DNS_01_TYPE = "dns-01"
DNS_ACCOUNT_01_TYPE = "dns-account-01"  # draft-ietf-acme-dns-account-label
DNS_PERSIST_01_TYPE = "dns-persist-01"  # draft-ietf-acme-dns-persist
MAX_DNS_NAME_LENGTH = 253


@attrs.frozen(order=True)
class TxtRecord:
    """A TXT record and the provider that writes it.

    `domain` and `key_authorization` are what the record was made from, for programs that compute the record themselves
    (lego). They are empty in records stored by earlier versions. A key authorization is not secret: http-01 publishes
    it.
    """

    provider: str
    name: str
    value: str
    credentials: str = ""  # the name of the provider's credentials; empty: the environment variables
    elsewhere: str = attrs.field(default="", eq=False)  # fallback name, if the provider can't write at `name`
    domain: str = attrs.field(default="", eq=False)
    key_authorization: str = attrs.field(default="", eq=False, repr=False)

    @property
    def place(self) -> tuple[str, str]:
        """The part of the record that a CA sees."""
        return self.name, self.value

    def to_challenge_record(self) -> ChallengeRecord:
        """Return the record as text for storage: enough for another process to remove it."""
        return {"type": DNS_01_TYPE, **{name: text for name, text in attrs.asdict(self).items() if text}}


def parse_txt_challenge_record(stored: ChallengeRecord) -> TxtRecord:
    """Parse the result of `TxtRecord.to_challenge_record`. Raises DnsFailed if it is not for a dns-01 challenge."""
    missing = [name for name in ("provider", "name", "value") if name not in stored]
    if missing:
        raise DnsFailed(
            f"can't clean up a DNS challenge: its stored cleanup record has no '{missing[0]}'. If an old "
            "_acme-challenge TXT record remains in DNS, delete it manually"
        )
    record = TxtRecord(**{field.name: stored.get(field.name, "") for field in attrs.fields(TxtRecord)})
    if stored.get("type", DNS_01_TYPE) != DNS_01_TYPE or not (record.provider and record.name and record.value):
        raise DnsFailed(
            "can't clean up a DNS challenge: the stored cleanup record is not for a dns-01 challenge. If an old "
            "_acme-challenge TXT record remains in DNS, delete it manually"
        )
    return record


class TxtQueryResult(msgspec.Struct, frozen=True):
    """The result of the latest TXT query to a server.

    `description` continues a sentence that starts with the server.
    """

    has_all_values: bool
    description: str
    is_inconclusive: bool = False  # no information about the name; resolvers and CAs then try the next server
    is_cached: bool = False  # from a cache, perhaps from before the record was written
    values: frozenset[str] = frozenset()  # all TXT values of the name on this server
    ttl: int = 0  # seconds for which a resolver may cache the values

    @property
    def is_record_missing(self) -> bool:
        """Whether the server's authoritative data lacks the record."""
        return not (self.has_all_values or self.is_inconclusive or self.is_cached)


def split_challenge_type_and_provider(dns_challenge: str) -> tuple[str, str]:
    """Return the challenge type and the provider that a `dns_challenge` specifies; dns-persist-01 has no provider."""
    if dns_challenge == DNS_PERSIST_01_TYPE:
        return DNS_PERSIST_01_TYPE, ""
    prefix = f"{DNS_ACCOUNT_01_TYPE}/"
    if dns_challenge.startswith(prefix):
        return DNS_ACCOUNT_01_TYPE, dns_challenge.removeprefix(prefix)
    return DNS_01_TYPE, dns_challenge


def get_challenge_record_name(challenge: Challenge) -> str:
    """Return the name that the CA will query first. Raises the same errors as `build_txt_record_name`."""
    return build_txt_record_name(
        challenge.identifier, challenge.account if challenge.type == DNS_ACCOUNT_01_TYPE else ""
    )


def build_txt_record_name(identifier: Identifier, account: str = "") -> str:
    """Return the name of the record that proves a name. For dns-account-01, `account` is the URL of our account.

    Raises DnsFailed for an IP address, which dns-01 can't validate (RFC 8738), and for a name that is too long.
    """
    if identifier.type is not IdentifierType.DNS:
        raise DnsFailed(f"{identifier} is an IP address, which dns-01 can't validate; use an http_challenge")
    name = f"_acme-challenge.{identifier.base.rstrip('.').lower()}"
    if account:
        digest = hashlib.sha256(account.encode()).digest()[:10]
        name = f"_{b32encode(digest).decode().lower()}.{name}"
    if len(name) > MAX_DNS_NAME_LENGTH:
        raise DnsFailed(
            f"{identifier} is too long for dns-01: the name of its TXT record would exceed {MAX_DNS_NAME_LENGTH} "
            "characters; use a shorter name or an http_challenge"
        )
    return name


def compute_challenge_txt_value(challenge: Challenge) -> str:
    """Return the SHA-256 of the key authorization in base64url without padding: always 43 characters."""
    return encode_base64url(hashlib.sha256(challenge.key_authorization.encode("ascii")).digest())


def list_name_and_parent_domains(name: str) -> tuple[str, ...]:
    """Return the zones that a name may be in, nearest first: the name itself and its parents, without the root."""
    labels = name.rstrip(".").split(".")
    return tuple(".".join(labels[start:]) for start in range(len(labels)))


def is_within_zone(name: str, zone: str) -> bool:
    """Return whether a name is a zone's apex or below it. The root, an empty string, contains every name."""
    return not zone or name == zone or name.endswith(f".{zone}")
