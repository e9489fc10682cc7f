"""The messages of `acme-manager-client sync`, which an enrolled host sends with its own API token.

A host first has its names verified and its wishes examined, which stores nothing. What the host then submits becomes a
host migration, and continues with the messages in `migration.py`. All texts from the host are untrusted.
"""

from __future__ import annotations

import enum

import attrs
import msgspec

from acme_manager.domain.hosts.migration import HostProposal

SYNC_API_PATH = "/sync"
REMOVAL_KEY_PREFIX = "removed:"
"""Precedes the UID of a removed certificate in the key with which the host reports the undo of the removal."""
MAX_NAMES_PER_VERIFICATION = 250
MAX_SYNCED_CERTIFICATES = 1000  # that one command orders with the host's permission, in several requests
MAX_SYNCED_NAMES = 2000  # of those certificates; the server verifies each name for the plan, and again for its order


class NameStatus(enum.StrEnum):
    """Where the server's HTTP request for a name has arrived.

    - `reaches_host`: this host has answered every request that a CA could send for the name.
    - `shared`: this host has answered some requests, and something else has answered others.
    - `elsewhere`: only other machines have answered, or a site without a challenge route.
    - `unreachable`: where the name leads is unknown, for example after a failed lookup, no answer, an error page or a
      redirect to another name. The cause may be in the server's own network.
    - `missing`: the name has no address at which the issuer's CA could validate the name.
    - `not_allowed`: the owner may not have the name, so the server has sent no request.
    - `not_checked`: the server has sent no request for another reason, for example for a wildcard.
    """

    REACHES_HOST = "reaches_host"
    SHARED = "shared"
    ELSEWHERE = "elsewhere"
    UNREACHABLE = "unreachable"
    MISSING = "missing"
    NOT_ALLOWED = "not_allowed"
    NOT_CHECKED = "not_checked"


class GrantStatus(enum.StrEnum):
    """What the names and zones that a person has granted to a host mean for one name.

    - `granted`: the host needs no proof, and nothing shows that the CA's HTTP-01 request would fail.
    - `only_dns`: the host needs no proof, but HTTP-01 has to wait. The name is missing from DNS, its lookup has failed,
      or it reaches something that does not pass challenges to the server.
    - `needs_public_address`: a granted zone covers the name once the name has a public address.
    - `none`: no grant covers the name.
    """

    GRANTED = "granted"
    ONLY_DNS = "only_dns"
    NEEDS_PUBLIC_ADDRESS = "needs_public_address"
    NONE = "none"


class NameChallenge(msgspec.Struct, frozen=True, kw_only=True):
    """A random `value` with which this host's relay answers the request for `token`, during one verification."""

    token: str
    value: str


@attrs.frozen(kw_only=True)
class NameVerificationParams:
    """The `names` to verify, and the `token` of the challenge that the host's relay now answers.

    Without a token, the server only looks the names up in DNS. With `check_https`, the server also tries a TLS
    handshake on port 443 of each address at which the host has answered.

    With `only_presence`, the server repeats no request that the host has answered. A name that also reaches other
    machines may then count as reaching the host, so the results allow no order.
    """

    token: str = ""
    names: tuple[str, ...] = ()
    check_https: bool = False
    only_presence: bool = False


class HttpsResult(msgspec.Struct, frozen=True, kw_only=True):
    """Whether port 443 works wherever the host has answered on port 80. `detail` is a clause about a failure.

    `fingerprints` has the SHA-256 hash of each certificate that the server has got for the name, in hexadecimal.
    """

    is_reachable: bool
    detail: str = ""
    fingerprints: tuple[str, ...] = ()


class RedirectLoops(msgspec.Struct, frozen=True, kw_only=True):
    """The names of the caller's certificates whose start page on port 443 redirects to itself."""

    names: tuple[str, ...]


class NameResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result for one name. `detail` is a clause with the addresses and what has answered there.

    `https` is null if the server has not checked port 443, or if the result is unknown. `is_internal` is true for a
    `missing` name that has addresses, which are all private.
    """

    status: NameStatus
    detail: str = ""
    https: HttpsResult | None = None
    grant: GrantStatus = GrantStatus.NONE
    is_internal: bool = False

    @property
    def is_ready(self) -> bool:
        """Whether the host's permission allows an order with HTTP-01 for the name now."""
        return self.status is NameStatus.REACHES_HOST or self.grant is GrantStatus.GRANTED


class NameVerification(msgspec.Struct, frozen=True, kw_only=True):
    """The result for each name."""

    names: dict[str, NameResult]


@attrs.frozen(kw_only=True)
class SyncExaminationParams:
    """The new and changed certificates that a host wants, and the UIDs of those that the host would stop installing.

    `is_automatic` is true for a request of automatic sync, which must leave a reserve in the budgets for orders.
    """

    proposal: HostProposal = attrs.field(factory=HostProposal)
    removed_uids: tuple[str, ...] = ()
    is_automatic: bool = False


class ExaminedCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """What the server would do with one new or changed certificate.

    - `confirmation_reason`: why a person has to confirm the request, even if all names reach the host. Empty if the
      host's permission covers the request.
    - `refusal`: why nobody can get the request fulfilled, with the fix.
    - `needs_route`: true if the built-in HTTP-01 responder would validate the names.
    - `may_switch_to_http`: true if the permission covers an added name despite `confirmation_reason`, once all names
      reach the host. The certificate then uses the built-in HTTP-01 responder instead of DNS-01.
    - `existing_key`: the ID of a certificate with these names that a confirmation would give to the host.
    - `sibling_key`: the ID of a certificate with these names whose key stays with the token of `sibling_host`. The
      host gets its own certificate, with the same settings.
    - `has_host_key`: true if the host generates the certificate's key, also for the certificate `existing_key`.
    - `key_type`: the type of that key, if an existing certificate or the issuer decides the type.
    - `warnings`: what a person should know before the order, such as a rate limit that is near.
    - `other_holders`: what else uses a changed certificate. Such a certificate can't lose a name.
    - `missing_names`: the wanted names that the current version of a changed certificate lacks. They fail no order.
    - `departed_names`: the names of that version that have pointed elsewhere for two days. If the CA rejects them, an
      order that adds a name continues without them.
    - `permitted_internal_names`: the names that need no confirmation although their site denies all public addresses,
      because a person has granted the exact name, or the CA publishes no name.
    """

    confirmation_reason: str = ""
    refusal: str = ""
    needs_route: bool = False
    may_switch_to_http: bool = False
    existing_key: str = ""
    sibling_key: str = ""
    sibling_host: str = ""
    has_host_key: bool = False
    key_type: str = ""
    warnings: tuple[str, ...] = ()
    other_holders: tuple[str, ...] = ()
    missing_names: tuple[str, ...] = ()
    departed_names: tuple[str, ...] = ()
    permitted_internal_names: tuple[str, ...] = ()


class ExaminedRemoval(msgspec.Struct, frozen=True, kw_only=True):
    """The ID of a certificate that the host would stop installing, and why the server would keep it, if so.

    `is_abandoned` is true if the server would keep the certificate although nothing else uses it. `revokes` is true if
    the deletion would revoke the certificate, because the certificate can log in as a client.
    """

    certificate_key: str
    keep_reason: str = ""
    is_abandoned: bool = False
    revokes: bool = False


class SyncExamination(msgspec.Struct, frozen=True, kw_only=True):
    """The server's answer to a host's wishes.

    - `issuer`: of new certificates.
    - `has_permission`: true if the host has a usable permission, which may cover only granted names.
    - `certificates`: by the proposal's keys.
    - `removals`: by UID.
    """

    owner: str
    issuer: str
    has_permission: bool = False
    certificates: dict[str, ExaminedCertificate] = {}
    removals: dict[str, ExaminedRemoval] = {}


@attrs.frozen(kw_only=True)
class SyncParams:
    """A host's new and changed certificates, and the UIDs of the certificates that the host has stopped installing.

    The host chooses the `id` and the `secret` of the resulting migration at random, so the request can be repeated.
    With `uses_permission`, the host's permission confirms the request, and each order needs a recent verification of
    the names that are not granted. Otherwise a person has to confirm the proposal, and `removed_uids` must be empty.
    `is_automatic` is true for a request of automatic sync, which must leave a reserve in the budgets for orders.
    """

    id: str = ""
    secret: str = attrs.field(default="", repr=False)
    host: str = ""
    machine_id: str = ""
    proposal: HostProposal = attrs.field(factory=HostProposal)
    removed_uids: tuple[str, ...] = ()
    uses_permission: bool = False
    is_automatic: bool = False
