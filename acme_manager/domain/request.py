"""Requests: their decoded bodies, whose sizes the API document shows, and the findings of a check."""

from __future__ import annotations

import enum
from collections.abc import Iterable
from typing import Any

import attrs
import msgspec

from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.names import bare_name, bare_patterns
from acme_manager.domain.sizes import SELECTION_TEXT, SERIALS, texts
from acme_manager.errors import InvalidRequest

MISTAKES = "mistakes"
_NAMES_SHOWN = 10


def _limit(default: Any, *mistakes: str) -> Any:
    """A field that limits what a request allows, with names that people use for it by mistake.

    Unknown fields are ignored, but one that looks like this one is refused (api/bodies.py).
    """
    return attrs.field(default=default, metadata={MISTAKES: mistakes})


@attrs.frozen(kw_only=True)
class RenewParams:
    """The body of POST `/api/v1/certificate/renew` and `…/restore`: a certificate by name, or by issuer and domain."""

    issuer: str = ""
    domain: str = attrs.field(default="", converter=bare_name)
    name: str = ""

    def id_for(self, owner: str) -> CertificateId:
        """Return which of an owner's certificates it is. Raises InvalidRequest if that is not specified."""
        if not (self.name or (self.issuer and self.domain)):
            where = "domain" if self.issuer else "issuer"
            raise InvalidRequest("specify the certificate by its 'name', or by 'issuer' and 'domain'", where)
        return CertificateId(owner, self.issuer, self.domain, self.name)


@attrs.frozen(kw_only=True)
class ReplaceKeyParams(RenewParams):
    """The body of POST `/api/v1/certificate/replace-key`: a certificate by `name`, or by `issuer` and `domain`.

    `reason` is the revocation reason of the old certificate, by RFC 5280 number or name. With the API key, `owner` is
    required, and `end_tokens` can have the IDs of tokens that must not read the new key: they are revoked first.
    """

    owner: str = ""
    reason: str = "keyCompromise"
    end_tokens: tuple[str, ...] = ()


@attrs.frozen(kw_only=True)
class LockOutParams:
    """The body of POST `/api/v1/hosts/lock-out`: the `owner` and the name of the `host`, as in its reports.

    `reason` is the revocation reason, by RFC 5280 number or name. `revoke_shared_tokens` confirms that other hosts
    with the same token lose it too. With `preview`, nothing is changed.
    """

    owner: str = ""
    host: str = ""
    reason: str = "keyCompromise"
    revoke_shared_tokens: bool = False
    preview: bool = False


@attrs.frozen(kw_only=True)
class TokenParams:
    """The body of POST and PUT `/api/v1/token`.

    `username` owns everything created with the token. `scope` has any of `create`, `read`, `update` and `delete`.
    `duration` is the lifetime, such as `1y2w3d4h5m`; without it, the token never expires. Its holder can renew it for
    as long as `renewable_for` says, each time for the `duration` (POST `/api/v1/token/self/renew`). `domains` and
    `issuers` have patterns: the token reaches only certificates whose issuer and all of whose names they cover.
    `rate_limit_window` and `rate_limit_max_requests` override `common.rate_limit_*`. `purpose` tells people what the
    token is for, and is shown with everything that it does. `id` is for PUT.

    PUT keeps the current value of every field that is omitted or `null`. To remove a restriction, send it empty: `""`,
    `[]` or `0`. With `keep_secret`, PUT leaves the secret, the owner and the expiry date unchanged.
    """

    id: str = ""  # PUT only
    username: str = ""
    scope: tuple[str, ...] = _limit(())
    duration: str = _limit("", "expires", "expiry", "expiration", "lifetime", "ttl", "valid_for", "valid_until", "days")
    rate_limit_window: str = _limit("", "window")  # Go duration
    rate_limit_max_requests: int = _limit(0, "max_requests", "rate_limit")
    domains: tuple[str, ...] = _limit(
        (),
        *("allowed_names", "allowed_domains", "dns_names", "domain_names", "names", "hosts", "fqdns", "san", "sans"),
    )
    issuers: tuple[str, ...] = _limit((), "allowed_issuers")
    purpose: str = ""
    renewable_for: str = ""  # as `duration`; empty: only an administrator replaces it
    keep_secret: bool = False  # PUT only


@attrs.frozen(kw_only=True)
class RenewalParams:
    """The body of PUT `/api/v1/token/{token_id}/renewal`: for how long the token's holder can renew it from now on.

    `renewable_for` is like `duration` of a token; empty: no longer.
    """

    renewable_for: str = ""


@attrs.frozen(kw_only=True)
class HostParams:
    """The body of POST `/api/v1/invitation/host`: a code, and the name of the host that uses it, as in its reports.

    Without `host`, the code is not used, nor with `trouble`, which says what is in the way there.
    """

    code: str = attrs.field(default="", repr=False)
    host: str = ""
    trouble: str = ""


@attrs.frozen(kw_only=True)
class OperationParams:
    """The body of POST `/api/v1/operations/replace`, `renew` and `revoke`: which certificates, and how to process them.

    A certificate is selected if it matches every field that is set, and was issued before the operation started. A
    field matches if one of its values does, `labels` (`name=value`, or `name` with any value) only if all do. `all`
    selects everything, without other fields. `!anna` in `owners` leaves out hers. `issuers` are those that renew a
    certificate, or were the fallback for it, and not one that it has been moved from. `names` are patterns for any of
    its domains or its name, `serials` are hexadecimal, and `ari` selects what its CA wants renewed early (RFC 9773):
    all CAs are asked again when the operation starts.

    `preview` only reports what would happen. `replace` takes `revoke` for the old certificates, and `same_key` for
    hosts that may keep their keys although `reason` is `keyCompromise`. `move` needs `to`, the other issuer, and
    `transfer` the other owner. The `reason` is a code of RFC 5280, by number or name. With `keyCompromise`, `replace`
    returns as `readers` who can read the new keys, and first revokes the tokens of those in `end_tokens`.

    `replace` can give them keys of a `new_key_type`, except where a host or an ACME client makes the key. With `days`,
    the work is spread over so many. With a `share`, it is a drill with so many percent of the selection, spread over
    hosts and owners. Both keep to the times at which renewals are allowed, unless `any_time` is set.
    """

    all: bool = False  # select everything; otherwise, at least one field up to `issued_before` is required
    issuers: tuple[str, ...] = ()
    owners: tuple[str, ...] = ()
    names: tuple[str, ...] = attrs.field(default=(), converter=bare_patterns)  # for any of its domains or its name
    key_types: tuple[str, ...] = ()  # ec256, rsa2048, ...
    serials: tuple[str, ...] = texts(2 * SELECTION_TEXT, SERIALS)  # hexadecimal, with or without colons
    labels: tuple[str, ...] = ()  # name=value, or name; all must match
    ari: bool = False  # those that the CA wants renewed early (RFC 9773)
    issued_before: str = ""  # RFC 3339
    preview: bool = False  # only report what would happen
    revoke: bool = False  # replace: revoke the old one once the new one is stored
    reason: str = ""  # for the revocation: a code of RFC 5280, by number or name
    same_key: bool = False  # replace, with reason keyCompromise: hosts may keep their keys
    end_tokens: tuple[str, ...] = ()  # replace, with reason keyCompromise: IDs of tokens to revoke first
    to: str = ""  # move: the issuer to get them from; transfer: their new owner
    new_key_type: str = ""  # replace: ec256, rsa3072, ...
    days: int = 0  # replace: spread over so many; 0: as fast as the CAs allow
    any_time: bool = False  # replace, with days or share: also when `common.renewal_windows` allows no renewals
    share: int = 0  # replace: a drill with so many percent of them


@attrs.frozen(kw_only=True)
class LabelParams(OperationParams):
    """The body of POST `/api/v1/operations/labels`: a selection as for `renew`, and what to `add` and to `remove`.

    `labels` belongs to the selection, as everywhere. `add` has `name=value`, and `remove` names.
    """

    add: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()

    @classmethod
    def of(cls, selection: OperationParams, **change: tuple[str, ...]) -> LabelParams:
        """Return a change of the labels of what is selected."""
        return cls(**attrs.asdict(selection), **change)  # type: ignore[arg-type]  # its own fields


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """One result. `ok` is None if the check could not be made; `remedy` is what to do if it failed, and `record` is the
    DNS record to create if that helps, as a line of a zone file."""

    check: str
    ok: bool | None
    detail: str
    remedy: str = ""
    record: str = ""


def merged(findings: Iterable[tuple[str, Finding]]) -> list[Finding]:
    """Combine the same finding about several names into one, with the names in front."""
    names: dict[Finding, list[str]] = {}
    for name, finding in findings:
        names.setdefault(finding, []).append(name)
    return [
        msgspec.structs.replace(finding, detail=f"{listed(about)}: {finding.detail}")
        for finding, about in names.items()
    ]


def listed(names: Iterable[object]) -> str:
    """Return some names, and how many more there are."""
    texts = list(map(str, names))
    more = f" and {len(texts) - _NAMES_SHOWN} more" if len(texts) > _NAMES_SHOWN else ""
    return ", ".join(texts[:_NAMES_SHOWN]) + more


class Reason(enum.IntEnum):
    """The reason codes, with the RFC's names. CAs accept only some of them from subscribers."""

    unspecified = 0
    keyCompromise = 1  # noqa: N815 the RFC's name
    cACompromise = 2  # noqa: N815
    affiliationChanged = 3  # noqa: N815
    superseded = 4
    cessationOfOperation = 5  # noqa: N815
    certificateHold = 6  # noqa: N815
    removeFromCRL = 8  # noqa: N815
    privilegeWithdrawn = 9  # noqa: N815
    aACompromise = 10  # noqa: N815


def parse_reason(text: str) -> Reason | None:
    """Parse a number or a name, ignoring case; None if it is empty. Raises InvalidRequest."""
    if not text:
        return None
    found = next((one for one in Reason if text.lower() in {one.name.lower(), str(one.value)}), None)
    if found is None:
        known = ", ".join(f"{one.name} ({one.value})" for one in Reason)
        raise InvalidRequest(f"'reason' must be the name or number of a revocation reason: {known}", "reason")
    return found
