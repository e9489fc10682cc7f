"""The bodies of API requests, with the size limits that OpenAPI shows, and the results of preflight checks."""

from __future__ import annotations

import enum
from collections.abc import Iterable
from typing import Any

import attrs
import msgspec

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import CertificateId, CertificateParams
from acme_manager.domain.certificates.names import clean_pasted_name, clean_pasted_patterns
from acme_manager.domain.limits.sizes import MAX_SELECTED_SERIALS, MAX_SELECTION_BYTES, limited_list_field
from acme_manager.domain.text.name_lists import format_truncated_name_list

MISTAKEN_NAMES_KEY = "mistakes"


def _restriction_field(default: Any, *mistaken_names: str) -> Any:
    """Declare a request field that restricts permissions, with the names that users give it by mistake.

    Unknown fields are ignored, but a field that resembles this one is refused (http_server/requests/bodies.py).
    """
    return attrs.field(default=default, metadata={MISTAKEN_NAMES_KEY: mistaken_names})


@attrs.frozen(kw_only=True)
class CertificateEditParams(CertificateParams):
    """The body of PUT `/api/v1/certificate`: the fields of a new certificate, and two more fields.

    - `allow_in_use`: apply the update even if holders lose names in use, or may reject or not get the new version.
    - `moved_from`: the current ID of the certificate, if the other fields give it another ID, such as `OWNER/NAME`.
    """

    allow_in_use: bool = False
    moved_from: str = ""

    def to_certificate_params(self) -> CertificateParams:
        """Return the settings of the certificate, without the fields that only an edit has."""
        return CertificateParams(**{name: getattr(self, name) for name in attrs.fields_dict(CertificateParams)})


@attrs.frozen(kw_only=True)
class RenewParams:
    """The certificate to act on: either `name`, or `issuer` and `domain`."""

    issuer: str = ""
    domain: str = attrs.field(default="", converter=clean_pasted_name)
    name: str = ""

    def to_certificate_id(self, owner: str) -> CertificateId:
        """Return the ID of the owner's certificate that the request names. Raises InvalidRequest if it names none."""
        if not (self.name or (self.issuer and self.domain)):
            field = "domain" if self.issuer else "issuer"
            raise InvalidRequest("specify the certificate by its 'name', or by 'issuer' and 'domain'", field)
        return CertificateId(owner, self.issuer, self.domain, self.name)


@attrs.frozen(kw_only=True)
class EnrollmentParams(RenewParams):
    """The certificate to install: either `name`, or `issuer` and `domain`.

    - `target`: what will use the certificate, as an `id` from GET `/api/v1/targets`. The default is `web-server`.
    - `allow_sync`: let the host get certificates for the names that it answers for, from this certificate's issuer.
    - `other_issuers`: for a target of the group `trust`, all other issuers of client certificates that share a root
      with `issuer`. The service admits their clients too.
    """

    target: str = ""
    allow_sync: bool = False
    other_issuers: tuple[str, ...] = ()


@attrs.frozen(kw_only=True)
class ManualRenewalParams(RenewParams):
    """The certificate to renew: either `name`, or `issuer` and `domain`.

    - `allow_in_use`: accept the impact that POST `/api/v1/certificate/renew/check` reports.
    """

    allow_in_use: bool = False


@attrs.frozen(kw_only=True)
class RevokeDeletedParams(RenewParams):
    """The deleted certificate to revoke: its former `name`, or its `issuer` and `domain`.

    - `deletion_id`: from the list of deleted certificates. Required.
    - `reason`: an RFC 5280 revocation reason, by name or number.
    """

    deletion_id: str = ""
    reason: str = ""


@attrs.frozen(kw_only=True)
class RestoreParams(RenewParams):
    """The deleted certificate to restore: its former `name`, or its `issuer` and `domain`.

    - `deletion_id`: from the list of deleted certificates. The default is the last deleted certificate with that ID.
    - `new_name`: restore the certificate under this name, for example because another certificate has taken its ID.
    """

    deletion_id: str = ""
    new_name: str = ""


@attrs.frozen(kw_only=True)
class ReplaceKeyParams(RenewParams):
    """The body of POST `/api/v1/certificate/replace-key`: a certificate by `name`, or by `issuer` and `domain`.

    `reason` is the revocation reason of the old certificate, by RFC 5280 number or name. With the admin API key,
    `owner` can be set, and `end_tokens` can list the IDs of tokens to revoke first, so that they can't read or supply
    the new key.

    If an agent holds the key, `revoke_now` revokes all valid versions without waiting for the host's CSR. The
    certificate stays, and gets its new version when the host answers. The reason must be `keyCompromise`.
    """

    owner: str = ""
    reason: str = "keyCompromise"
    revoke_now: bool = False
    end_tokens: tuple[str, ...] = ()


@attrs.frozen(kw_only=True)
class LockOutParams:
    """The body of POST `/api/v1/hosts/lock-out`: the `owner`, and the `host` name as shown on the Hosts page.

    `reason` is the revocation reason, by RFC 5280 number or name. Set `revoke_shared_tokens` to confirm that other
    hosts with the same token also lose access. With `preview`, nothing is changed.
    """

    owner: str = ""
    host: str = ""
    reason: str = "keyCompromise"
    revoke_shared_tokens: bool = False
    preview: bool = False


@attrs.frozen(kw_only=True)
class TokenParams:
    """The body of POST and PUT `/api/v1/token`: the settings of an API token.

    - `id`: with PUT, the token to change.
    - `username`: the owner of all certificates that are created with the token. Required with several owners.
    - `token_name`: an optional name that is unique among the owner's tokens: up to 63 of `a-z`, `0-9`, `.`, `_` and
      `-`. A second token with the name is refused with 409.
    - `scope`: any of `create`, `read`, `update`, `delete` and `report`.
    - `duration`: the lifetime, such as `90d` or `1y2w3d4h5m`. Without it, the token never expires.
    - `renewable_for`: the period during which the token can renew itself, each time for `duration` (POST
      `/api/v1/token/self/renew`).
    - `machine`: `agent` or `acme-client`, for the token of such a program. If POST omits `duration`, the token lasts as
      long as its team allows. An agent rotates the secret. An agent token that is created without `domains` and
      `installs`, or loses the last of them, gets no certificates, and is refused with the scope `create`. For all
      names, send the pattern `*`.
    - `domains`, `issuers`: patterns. The token can only access certificates whose issuer and names all match.
    - `installs`: certificates that the token can read, with their keys, but never change: each a name or
      `issuer/domain`. Access follows edits and renames. Without `domains`, the token can access nothing else.
    - `rate_limit_window`, `rate_limit_max_requests`: override `common.rate_limit_*`.
    - `purpose`: a description, which the audit log shows with every action of the token.

    PUT keeps the current value of every field that is omitted or `null`. To remove a restriction, send an empty value:
    `""`, `[]` or `0`. With `keep_secret`, PUT leaves the secret, the owner and the expiry date unchanged.
    """

    id: str = ""  # PUT only
    username: str = ""
    scope: tuple[str, ...] = _restriction_field(())
    duration: str = _restriction_field(
        "", "expires", "expiry", "expiration", "lifetime", "ttl", "valid_for", "valid_until", "days"
    )
    rate_limit_window: str = _restriction_field("", "window")  # Go duration
    rate_limit_max_requests: int = _restriction_field(0, "max_requests", "rate_limit")
    domains: tuple[str, ...] = _restriction_field(
        (),
        *("allowed_names", "allowed_domains", "dns_names", "domain_names", "names", "hosts", "fqdns", "san", "sans"),
    )
    issuers: tuple[str, ...] = _restriction_field((), "allowed_issuers")
    installs: tuple[str, ...] = _restriction_field(())
    purpose: str = ""
    renewable_for: str = ""  # like `duration`; empty: only an administrator can replace the token
    machine: str = ""
    keep_secret: bool = False  # PUT only
    token_name: str = ""  # not `name`, which earlier releases ignored, so that scripts may send it with any value


@attrs.frozen(kw_only=True)
class ExtensionParams:
    """The body of POST `/api/v1/token/{token_id}/extend`.

    `duration` is the new lifetime from now, such as `90d`. With an empty value, the token never expires. Without the
    field, the lifetime is a year, or the team's maximum token lifetime if that is shorter.
    """

    duration: str = ""


@attrs.frozen(kw_only=True)
class RenewalParams:
    """The body of PUT `/api/v1/token/{token_id}/renewal`.

    `renewable_for` is the period, from now, during which the token can renew itself, such as `1y`. An empty value turns
    renewal off.
    """

    renewable_for: str = ""


@attrs.frozen(kw_only=True)
class HostParams:
    """The body of POST `/api/v1/invitation/host`: an enrollment token (`code`), and the name of the `host`.

    The enrollment token is not used up if `host` is omitted, or if `trouble` is set. `trouble` is an error message that
    says why the host can't be enrolled yet. `machine_id` is as in the host's reports.
    """

    code: str = attrs.field(default="", repr=False)
    host: str = ""
    trouble: str = ""
    machine_id: str = ""


@attrs.frozen(kw_only=True)
class ReleaseParams:
    """The body of POST `/api/v1/token/self/release`: the `uids` of the certificates that a host no longer installs.

    `host` and `machine_id` are as in the host's reports.
    """

    uids: tuple[str, ...] = ()
    host: str = ""
    machine_id: str = ""


@attrs.frozen(kw_only=True)
class OperationParams:
    """The body of a bulk operation: filters that select certificates, and options.

    A certificate is selected if it matches every filter that is set, and was issued before the operation started. A
    filter matches if any of its values matches, except `labels`.

    - `all`: select all certificates. Can't be combined with other filters.
    - `issuers`: the issuer that renews the certificate, or that issued it as a fallback CA. An issuer that the
      certificate was moved away from does not match.
    - `owners`: owner names. `!anna` excludes the owner `anna`.
    - `names`: patterns for any of the certificate's domains, or for its `name`.
    - `serials`: serial numbers in hexadecimal.
    - `labels`: `name=value`, or `name` for any value. All labels must match.
    - `ari`: certificates that their CA wants renewed early (RFC 9773). All CAs are queried when the operation starts.

    Options:

    - `preview`: change nothing, and return an estimate.
    - `selection`: the value from a preview. The response is 409 if the filters now select other certificates.
    - `reason`: the revocation reason (RFC 5280), by number or name.
    - `revoke`: with `replace`, revoke the old certificates.
    - `same_key`: with `replace`, let hosts keep their keys even if `reason` is `keyCompromise`.
    - `end_tokens`: with `replace` and `keyCompromise`, the IDs of tokens to revoke first, so that they can't read the
      new keys.
    - `new_key_type`: with `replace`, the type of the new keys. Does not apply to keys that a host or an ACME client
      generates.
    - `to`: the new issuer for `move`, or the new owner for `transfer`.
    - `allow_in_use`: with `move`, also move certificates in use to a CA that their clients may not trust.
    - `days`: spread the work over this many days.
    - `share`: run a drill on this percentage of the selection, spread over hosts and owners.
    - `any_time`: with `days` or `share`, also work outside the times at which renewals are allowed.
    """

    all: bool = False  # select everything; otherwise, at least one field up to `issued_before` is required
    issuers: tuple[str, ...] = ()
    owners: tuple[str, ...] = ()
    # The patterns match any of a certificate's domains, or its name.
    names: tuple[str, ...] = attrs.field(default=(), converter=clean_pasted_patterns)
    key_types: tuple[str, ...] = ()  # ec256, rsa2048, ...
    # Hexadecimal, with or without colons.
    serials: tuple[str, ...] = limited_list_field(2 * MAX_SELECTION_BYTES, MAX_SELECTED_SERIALS)
    labels: tuple[str, ...] = ()  # name=value, or name; all must match
    ari: bool = False  # certificates that the CA wants renewed early (RFC 9773)
    issued_before: str = ""  # RFC 3339
    preview: bool = False  # only report what would happen
    selection: str = ""  # the digest from a preview
    revoke: bool = False  # replace: revoke the old certificate once the new one is stored
    reason: str = ""  # for the revocation: a code of RFC 5280, by number or name
    same_key: bool = False  # replace, with reason keyCompromise: hosts may keep their keys
    end_tokens: tuple[str, ...] = ()  # replace, with reason keyCompromise: IDs of tokens to revoke first
    to: str = ""  # move: the new issuer; transfer: the new owner
    allow_in_use: bool = False  # move: confirms that clients may reject the new certificates
    new_key_type: str = ""  # replace: ec256, rsa3072, ...
    days: int = 0  # replace: spread over this many days; 0: as fast as the CAs allow
    any_time: bool = False  # replace, with days or share: also when `common.renewal_windows` allows no renewals
    share: int = 0  # replace: a drill on this percentage of the selection


@attrs.frozen(kw_only=True)
class LabelParams(OperationParams):
    """The body of POST `/api/v1/operations/labels`: the filters of a bulk operation, and the label changes.

    `add` lists labels to set, as `name=value`. `remove` lists the names of labels to remove. `labels` is a filter that
    selects certificates, and changes nothing.
    """

    add: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()

    @classmethod
    def from_selection(cls, selection: OperationParams, **change: tuple[str, ...]) -> LabelParams:
        """Return the parameters of a label change for the selected certificates."""
        return cls(**attrs.asdict(selection), **change)  # type: ignore[arg-type]  # its own fields


class PreflightResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one check. `ok` is None if the check could not be made.

    `remedy` is the advice after a failure. `record` is a DNS record that would fix it, as a line of a zone file.
    `zone_without_credentials` is the zone for which an administrator must add DNS credentials.
    `failed_credentials` names the DNS credentials that an administrator must correct.
    `rejected_domains` are the names for which the DNS provider has rejected these credentials.
    `has_external_redirect` means that an HTTP-01 request is redirected to a host or port that only the CA follows.
    `has_passed_lookups` means that the result is unknown only because the DNS provider can't be tested without a write.
    `names` are the names that the result is about, and `runbook_key` is the entry for the cause of an HTTP-01 failure.
    `reached_addresses` have passed an HTTP-01 request to this server, and the open `failed_address` has not.
    `hosts` are the enrolled hosts that have probably answered there. With `is_own_host`, an enrolled host did.
    `closed_addresses` are the probed addresses, if none of them has accepted a connection on port 80. Beside
    `reached_addresses`, they are the closed addresses from which a CA would not fall back to IPv4.
    `host` is an enrolled host, as `<owner>/<name>`, and `command` is the command from `remedy` to run on that host.
    """

    check: str
    ok: bool | None
    detail: str
    remedy: str = ""
    record: str = ""
    zone_without_credentials: str = ""
    failed_credentials: str = ""
    rejected_domains: tuple[str, ...] = ()
    has_external_redirect: bool = False
    has_passed_lookups: bool = False
    names: tuple[str, ...] = ()
    runbook_key: str = ""
    reached_addresses: tuple[str, ...] = ()
    failed_address: str = ""
    closed_addresses: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()
    is_own_host: bool = False
    host: str = ""
    command: str = ""


def merge_results_by_name(results: Iterable[tuple[str, PreflightResult]]) -> list[PreflightResult]:
    """Combine equal results for several names into one result, with the names in front of its detail."""
    names: dict[PreflightResult, list[str]] = {}
    rejected_domains: dict[PreflightResult, list[str]] = {}
    for name, result in results:
        common = msgspec.structs.replace(result, rejected_domains=())
        names.setdefault(common, []).append(name)
        rejected_domains.setdefault(common, []).extend(result.rejected_domains)
    return [
        msgspec.structs.replace(
            result,
            detail=f"{format_truncated_name_list(affected_names)}: {result.detail}",
            rejected_domains=tuple(rejected_domains[result]),
            names=tuple(affected_names),
        )
        for result, affected_names in names.items()
    ]


class RevocationReason(enum.IntEnum):
    """The revocation reasons of RFC 5280, with the RFC's names. CAs accept only some of them from subscribers."""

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


def parse_revocation_reason(text: str) -> RevocationReason | None:
    """Parse a number or a name, ignoring case; None if it is empty. Raises InvalidRequest."""
    if not text:
        return None
    match = next(
        (reason for reason in RevocationReason if text.lower() in {reason.name.lower(), str(reason.value)}), None
    )
    if match is None:
        choices = ", ".join(f"{reason.name} ({reason.value})" for reason in RevocationReason)
        raise InvalidRequest(f"'reason' must be the name or number of a revocation reason: {choices}", "reason")
    return match
