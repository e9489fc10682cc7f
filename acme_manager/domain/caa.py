"""Evaluates whether CAA records let a CA issue for a name (RFC 8659), with an account and method (RFC 8657).

Parsing is as strict as that of CAs: a value that does not match the grammar allows no CA.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import msgspec

CRITICAL = 128  # RFC 8659 section 4.1: bit 0, the most significant one
_MEANT = 1  # often written instead of 128
_KNOWN = frozenset({"issue", "issuewild", "iodef", "issuemail", "issuevmc"})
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
    def property(self) -> str:
        """The tag in lower case, for comparison."""
        return self.tag.lower()

    def __str__(self) -> str:
        quoted = re.sub(r'(["\\])', r"\\\1", self.value)
        escaped = re.sub(r"[^\x20-\x7e]", lambda match: f"\\{ord(match[0]):03d}", quoted)
        return f'{self.flags} {self.tag} "{escaped}"'


class CaaSet(msgspec.Struct, frozen=True, kw_only=True):
    """The CAA records that apply to a name, and the domain that has them. Without records, any CA may issue."""

    at: str = ""
    records: tuple[CaaRecord, ...] = ()


class Grant(msgspec.Struct, frozen=True, kw_only=True):
    """The value of an `issue` or `issuewild` property: which CA may issue, and under which conditions."""

    domain: str  # empty: no CA
    parameters: tuple[tuple[str, str], ...] = ()  # in their original order

    def values(self, tag: str) -> list[str]:
        """Return all values of a parameter; there should be at most one."""
        return [value for name, value in self.parameters if name == tag]


class Asker(msgspec.Struct, frozen=True, kw_only=True):
    """The CA that is to issue, by its names in CAA records, with our account and the validation method."""

    identities: tuple[str, ...]  # `caaIdentities` of its directory (RFC 8555 section 7.1.1)
    account: str = ""  # URL of the account; empty if unknown
    method: str = ""  # type of the challenge, like `dns-01`; empty if unknown


class CaaVerdict(msgspec.Struct, frozen=True, kw_only=True):
    """Whether CAA allows issuance (None if unknown). A refusal comes with a remedy and the record to add."""

    allowed: bool | None
    why: str
    remedy: str = ""
    record: str = ""  # as a line of a zone file


def parse_grant(value: str, *, exact: bool = False) -> Grant | None:
    """Parse an issue-value (RFC 8659 section 4.2); None if it does not match the grammar.

    The domain and the tags are converted to lower case, unless `case_sensitive` is set.
    """
    fold = str if exact else str.lower
    domain, *parameters = (part.strip(" \t") for part in value.split(";"))
    if domain and not _DOMAIN.fullmatch(domain):
        return None
    if parameters == [""]:
        parameters = []  # a single semicolon, as in `;`
    matches = [_PARAMETER.fullmatch(parameter) for parameter in parameters]
    parsed = tuple((fold(match[1]), match[2]) for match in matches if match)
    return Grant(domain=fold(domain), parameters=parsed) if len(parsed) == len(matches) else None


def evaluate(found: CaaSet, asker: Asker, *, wildcard: bool = False) -> CaaVerdict:
    """Check the records that apply to a name against the CA that is to issue (RFC 8659 sections 4.2, 4.3 and 4.5).

    Let's Encrypt compares case-sensitively, and also treats flag 1 as critical (Boulder's va/caa.go). If that changes
    the result, `allowed` is None.
    """
    lenient = _evaluate(found, asker, wildcard=wildcard, exact=False)
    strict = _evaluate(found, asker, wildcard=wildcard, exact=True)
    if lenient.allowed == strict.allowed:
        return strict
    refusal = strict if lenient.allowed else lenient
    return msgspec.structs.replace(refusal, allowed=None, why=f"{refusal.why} (CAs differ in how they interpret this)")


def _evaluate(found: CaaSet, asker: Asker, *, wildcard: bool, exact: bool) -> CaaVerdict:
    if not found.records:
        return CaaVerdict(allowed=True, why="there are no CAA records, so any CA may issue")
    critical_flags = CRITICAL | _MEANT if exact else CRITICAL
    unknown = next(
        (record for record in found.records if record.flags & critical_flags and record.property not in _KNOWN), None
    )
    if unknown:
        reason = f"CAA {unknown} at {found.at} is marked critical, but its tag is unknown, so no CA may issue"
        return CaaVerdict(allowed=False, why=reason, remedy=f"remove the record: {found.at}. CAA {unknown}")
    tag = "issuewild" if wildcard and any(record.property == "issuewild" for record in found.records) else "issue"
    restricting = [record for record in found.records if record.property == tag]
    if not restricting:
        return CaaVerdict(allowed=True, why=f"the CAA records at {found.at} do not restrict which CAs may issue")
    if not asker.identities:
        listed_records = ", ".join(f"CAA {record}" for record in restricting)
        reason = (
            f"{listed_records} at {found.at} can't be checked, because the CA's ACME directory does not list its CAA "
            "identifier"
        )
        remedy = (
            "look up the CAA identifier in the CA's documentation, and add a CAA record for it if none exists; most "
            "private CAs ignore CAA"
        )
        return CaaVerdict(allowed=None, why=reason, remedy=remedy)
    refusals = []
    for record in restricting:
        refusal = _refusal(record, asker, exact=exact)
        if not refusal:
            return CaaVerdict(allowed=True, why=f"CAA {record} at {found.at} allows this CA")
        refusals.append(f"CAA {record} at {found.at} {refusal}")
    suggested_record = _allowing(found.at, tag, restricting, asker)
    return CaaVerdict(
        allowed=False, why="; ".join(refusals), remedy=f"add the record: {suggested_record}", record=suggested_record
    )


def _refusal(record: CaaRecord, asker: Asker, *, exact: bool) -> str:
    """Return why a record forbids issuance, worded to follow the record in a sentence; empty if it allows issuance."""
    grant = parse_grant(record.value, exact=exact)
    if grant is None:
        return "is malformed, so it allows no CA"
    if not grant.domain:
        return "allows no CA"
    if grant.domain not in {identity.lower().rstrip(".") for identity in asker.identities}:
        return "is for a different CA"
    accounts = grant.values("accounturi")
    methods = grant.values("validationmethods")
    if len(accounts) > 1 or len(methods) > 1:
        return "has a duplicate parameter, so it allows no CA"
    if accounts and (not asker.account or accounts[0] != asker.account):
        return f"is for a different ACME account than this server's ({asker.account or 'its URL is not known yet'})"
    if methods and not _METHODS.fullmatch(methods[0]):
        return "has malformed 'validationmethods', so it allows no CA"
    if methods and asker.method not in methods[0].split(","):
        return f"does not allow the validation method {asker.method or 'that would be used'}"
    return ""


def _allowing(at: str, tag: str, restricting: Sequence[CaaRecord], asker: Asker) -> str:
    """Return a record that would allow issuance, as strict about accounts and methods as the existing ones."""
    grants = [parse_grant(record.value) for record in restricting]
    used_parameters = {name for grant in grants if grant for name, _ in grant.parameters}
    value = asker.identities[0]
    if "accounturi" in used_parameters and asker.account:
        value += f"; accounturi={asker.account}"
    if "validationmethods" in used_parameters and asker.method:
        value += f"; validationmethods={asker.method}"
    return f"{at}. CAA {CaaRecord(tag=tag, value=value)}"
