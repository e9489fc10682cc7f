"""Evaluates whether CAA records let a CA issue for a name (RFC 8659), with an account and method (RFC 8657).

Parsing is as strict as that of CAs: a value that does not match the grammar allows no CA.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import msgspec

CRITICAL_FLAG = 128  # RFC 8659 section 4.1: bit 0, the most significant one
_MISTAKEN_CRITICAL_FLAG = 1  # often written instead of 128
_KNOWN_TAGS = frozenset({"issue", "issuewild", "iodef", "issuemail", "issuevmc"})
_LABEL = r"[A-Za-z0-9](?:-*[A-Za-z0-9])*"
_DOMAIN = re.compile(rf"{_LABEL}(?:\.{_LABEL})*")
_PARAMETER = re.compile(rf"({_LABEL})[ \t]*=[ \t]*([\x21-\x3a\x3c-\x7e]*)")
_METHODS = re.compile(r"(?:[A-Za-z0-9-]+(?:,[A-Za-z0-9-]+)*)?")  # RFC 8657 section 4


class CaaRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A CAA record. Each character of `value` represents one octet."""

    flags: int = 0
    tag: str
    value: str

    @property
    def normalized_tag(self) -> str:
        """The tag in lower case, for comparison."""
        return self.tag.lower()

    def __str__(self) -> str:
        quoted = re.sub(r'(["\\])', r"\\\1", self.value)
        escaped = re.sub(r"[^\x20-\x7e]", lambda match: f"\\{ord(match[0]):03d}", quoted)
        return f'{self.flags} {self.tag} "{escaped}"'


class CaaRecordSet(msgspec.Struct, frozen=True, kw_only=True):
    """The CAA records that apply to a name, and the domain that has them. Without records, any CA may issue."""

    at: str = ""
    records: tuple[CaaRecord, ...] = ()


class CaaGrant(msgspec.Struct, frozen=True, kw_only=True):
    """The value of an `issue` or `issuewild` property: which CA may issue, and under which conditions."""

    domain: str  # empty: no CA
    parameters: tuple[tuple[str, str], ...] = ()  # in their original order

    def get_parameter_values(self, tag: str) -> list[str]:
        """Return all values of a parameter; there should be at most one."""
        return [value for name, value in self.parameters if name == tag]


class CaIdentity(msgspec.Struct, frozen=True, kw_only=True):
    """The CA that is to issue, by its names in CAA records, with our account and the validation method."""

    identities: tuple[str, ...]  # `caaIdentities` of its directory (RFC 8555 section 7.1.1)
    account: str = ""  # URL of the account; empty if unknown
    method: str = ""  # type of the challenge, like `dns-01`; empty if unknown


class CaaCheckResult(msgspec.Struct, frozen=True, kw_only=True):
    """Whether CAA allows issuance (None if unknown). A refusal comes with a remedy and the record to add."""

    allowed: bool | None
    reason: str
    remedy: str = ""
    record: str = ""  # as a line of a zone file


def parse_caa_grant(value: str, *, case_sensitive: bool = False) -> CaaGrant | None:
    """Parse an issue-value (RFC 8659 section 4.2); None if it does not match the grammar.

    The domain and the tags are converted to lower case, unless `case_sensitive` is set.
    """
    fold = str if case_sensitive else str.lower
    domain, *parameters = (part.strip(" \t") for part in value.split(";"))
    if domain and not _DOMAIN.fullmatch(domain):
        return None
    if parameters == [""]:
        parameters = []  # a single semicolon, as in `;`
    matches = [_PARAMETER.fullmatch(parameter) for parameter in parameters]
    parsed = tuple((fold(match[1]), match[2]) for match in matches if match)
    return CaaGrant(domain=fold(domain), parameters=parsed) if len(parsed) == len(matches) else None


def evaluate_caa(record_set: CaaRecordSet, ca: CaIdentity, *, wildcard: bool = False) -> CaaCheckResult:
    """Check the records that apply to a name against the CA that is to issue (RFC 8659 sections 4.2, 4.3 and 4.5).

    Let's Encrypt compares case-sensitively, and also treats flag 1 as critical (Boulder's va/caa.go). If that changes
    the result, `allowed` is None.
    """
    lenient = _evaluate_caa_records(record_set, ca, wildcard=wildcard, strict=False)
    strict = _evaluate_caa_records(record_set, ca, wildcard=wildcard, strict=True)
    if lenient.allowed == strict.allowed:
        return strict
    refusal = strict if lenient.allowed else lenient
    return msgspec.structs.replace(
        refusal, allowed=None, reason=f"{refusal.reason} (CAs differ in how they interpret this)"
    )


def _evaluate_caa_records(record_set: CaaRecordSet, ca: CaIdentity, *, wildcard: bool, strict: bool) -> CaaCheckResult:
    if not record_set.records:
        return CaaCheckResult(allowed=True, reason="there are no CAA records, so any CA may issue")
    critical_flags = CRITICAL_FLAG | _MISTAKEN_CRITICAL_FLAG if strict else CRITICAL_FLAG
    unknown = next(
        (
            record
            for record in record_set.records
            if record.flags & critical_flags and record.normalized_tag not in _KNOWN_TAGS
        ),
        None,
    )
    if unknown:
        reason = f"CAA {unknown} at {record_set.at} is marked critical, but its tag is unknown, so no CA may issue"
        return CaaCheckResult(allowed=False, reason=reason, remedy=f"remove the record: {record_set.at}. CAA {unknown}")
    tag = (
        "issuewild"
        if wildcard and any(record.normalized_tag == "issuewild" for record in record_set.records)
        else "issue"
    )
    restricting = [record for record in record_set.records if record.normalized_tag == tag]
    if not restricting:
        return CaaCheckResult(
            allowed=True, reason=f"the CAA records at {record_set.at} do not restrict which CAs may issue"
        )
    if not ca.identities:
        listed_records = ", ".join(f"CAA {record}" for record in restricting)
        reason = (
            f"{listed_records} at {record_set.at} can't be checked, because the CA's ACME directory does not list its "
            "CAA identifier"
        )
        remedy = (
            "look up the CAA identifier in the CA's documentation, and add a CAA record for it if none exists; most "
            "private CAs ignore CAA"
        )
        return CaaCheckResult(allowed=None, reason=reason, remedy=remedy)
    refusals = []
    for record in restricting:
        refusal = _explain_caa_refusal(record, ca, strict=strict)
        if not refusal:
            return CaaCheckResult(allowed=True, reason=f"CAA {record} at {record_set.at} allows this CA")
        refusals.append(f"CAA {record} at {record_set.at} {refusal}")
    suggested_record = _suggest_caa_record(record_set.at, tag, restricting, ca)
    remedy = f"add the record: {suggested_record}"
    if not suggested_record:
        remedy = f"allow this issuer's ACME account and validation method in the CAA records at {record_set.at}"
    return CaaCheckResult(allowed=False, reason="; ".join(refusals), remedy=remedy, record=suggested_record)


def _explain_caa_refusal(record: CaaRecord, ca: CaIdentity, *, strict: bool) -> str:
    """Return why a record forbids issuance, worded to follow the record in a sentence; empty if it allows issuance."""
    grant = parse_caa_grant(record.value, case_sensitive=strict)
    if grant is None:
        return f"is malformed ({_describe_syntax_error(record.value)}), so it allows no CA"
    if not grant.domain:
        return "allows no CA"
    if grant.domain not in {identity.lower().rstrip(".") for identity in ca.identities}:
        return "is for a different CA"
    accounts = grant.get_parameter_values("accounturi")
    methods = grant.get_parameter_values("validationmethods")
    if len(accounts) > 1 or len(methods) > 1:
        return "has a duplicate parameter, so it allows no CA"
    if accounts and (not ca.account or accounts[0] != ca.account):
        return f"is for a different ACME account than this server's ({ca.account or 'its URL is not known yet'})"
    if methods and not _METHODS.fullmatch(methods[0]):
        return "has malformed 'validationmethods', so it allows no CA"
    if methods and ca.method not in methods[0].split(","):
        return f"does not allow the validation method {ca.method or 'that would be used'}"
    return ""


def _describe_syntax_error(value: str) -> str:
    """Return the first fault in a value that `parse_caa_grant` rejects."""
    domain, *parameters = (part.strip(" \t") for part in value.split(";"))
    if domain and not _DOMAIN.fullmatch(domain):
        return "the CA's name ends with a dot" if domain.endswith(".") else f"{domain!a} is not a domain name"
    parameter = next(parameter for parameter in parameters if not _PARAMETER.fullmatch(parameter))
    if not parameter:
        return "no parameter follows a semicolon"
    if _PARAMETER.fullmatch("".join(parameter.split())):
        return f"{parameter!a} contains a space"
    return f"{parameter!a} does not have the form name=value in ASCII"


def _suggest_caa_record(domain: str, tag: str, existing_records: Sequence[CaaRecord], ca: CaIdentity) -> str:
    """Return a record that would allow issuance, and restricts accounts and methods if an existing record does.

    Malformed records count too, because they show the intention. Empty if the value for a restriction is not known.
    """
    value = ca.identities[0]
    for parameter, own_value in (("accounturi", ca.account), ("validationmethods", ca.method)):
        if any(parameter in record.value.lower() for record in existing_records):
            if not own_value:
                return ""
            value += f"; {parameter}={own_value}"
    return f"{domain}. CAA {CaaRecord(tag=tag, value=value)}"
