"""Amazon Route 53. Requests have a version 4 signature, values need quotes, and a deletion must match exactly."""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Mapping, Sequence
from urllib.parse import quote, urlencode
from xml.etree import ElementTree
from xml.sax.saxutils import escape

from tests.support.faults import Reply
from tests.support.servers.dns_mocks.base import ApiCall, DnsApiMock, Record, is_quoted, parse_txt, quote_txt

_NAMESPACE = "https://route53.amazonaws.com/doc/2013-04-01/"
_PAGE_SIZE = 300
_AUTHORIZATION = re.compile(
    r"AWS4-HMAC-SHA256 Credential=(?P<key>[^/]+)/(?P<scope>\d{8}/us-east-1/route53/aws4_request), ?"
    r"SignedHeaders=(?P<headers>[^,]+), ?Signature=(?P<signature>\w+)"
)


class Route53Mock(DnsApiMock):
    hosts = ("route53.amazonaws.com",)
    fields: Mapping[str, str] = {"AWS_ACCESS_KEY_ID": "AKIAMOCK", "AWS_SECRET_ACCESS_KEY": "mock-aws-secret"}

    async def handle(self, call: ApiCall) -> Reply:
        login = _AUTHORIZATION.fullmatch(call.headers.get("authorization", ""))
        if not login or login["key"] != self.fields["AWS_ACCESS_KEY_ID"]:
            return _error(403, "InvalidClientTokenId", "The security token included in the request is invalid.")
        if login["signature"] != self._sign(call, login["scope"], login["headers"]):
            return _error(403, "SignatureDoesNotMatch", "The request signature we calculated does not match.")
        match call.method, call.segments:
            case "GET", ["2013-04-01", "hostedzonesbyname"]:
                return self._list_zones()
            case "GET", ["2013-04-01", "hostedzone", "ZPUBLIC", "rrset"]:
                return self._list_record_sets(call.query.get("name", ""))
            case "POST", ["2013-04-01", "hostedzone", "ZPUBLIC", "rrset"]:
                [change] = ElementTree.fromstring(call.request.body).findall(".//{*}Change")
                return self._apply(change)
        return _error(404, "NoSuchHostedZone", "No hosted zone found")

    def _sign(self, call: ApiCall, scope: str, signed_headers: str) -> str:
        canonical_request = (
            call.method,
            call.path,
            urlencode(sorted(call.query.items()), quote_via=quote),
            "".join(f"{name}:{call.headers[name]}\n" for name in signed_headers.split(";")),
            signed_headers,
            hashlib.sha256(call.request.body).hexdigest(),
        )
        digest = hashlib.sha256("\n".join(canonical_request).encode()).hexdigest()
        key = f"AWS4{self.fields['AWS_SECRET_ACCESS_KEY']}".encode()
        for part in scope.split("/"):
            key = hmac.digest(key, part.encode(), "sha256")
        text = f"AWS4-HMAC-SHA256\n{call.headers['x-amz-date']}\n{scope}\n{digest}"
        return hmac.digest(key, text.encode(), "sha256").hex()

    def _list_zones(self) -> Reply:
        """List the zone after a private zone of the same name."""
        zones = "".join(
            f"<HostedZone><Id>/hostedzone/{zone_id}</Id><Name>{self.zone}.</Name>"
            f"<Config><PrivateZone>{private}</PrivateZone></Config></HostedZone>"
            for zone_id, private in (("ZPRIVATE", "true"), ("ZPUBLIC", "false"))
        )
        return _xml(200, "ListHostedZonesByName", f"<HostedZones>{zones}</HostedZones><IsTruncated>false</IsTruncated>")

    def _list_record_sets(self, start: str) -> Reply:
        """List a page of record sets. The name is no filter: it only says where the page starts."""
        record_sets: dict[str, list[Record]] = {}
        for record in self.records:
            record_sets.setdefault(self.qualify(record.name), []).append(record)
        names = sorted((name for name in record_sets if _sort_key(name) >= _sort_key(start)), key=_sort_key)
        page = "".join(_describe(name, record_sets[name]) for name in names[:_PAGE_SIZE])
        paging = "<IsTruncated>false</IsTruncated>"
        if len(names) > _PAGE_SIZE:
            paging = (
                f"<IsTruncated>true</IsTruncated><NextRecordName>{names[_PAGE_SIZE]}</NextRecordName>"
                "<NextRecordType>TXT</NextRecordType>"
            )
        return _xml(200, "ListResourceRecordSets", f"<ResourceRecordSets>{page}</ResourceRecordSets>{paging}")

    def _apply(self, change: ElementTree.Element) -> Reply:
        name = self.relativize(change.findtext(".//{*}Name", ""))
        ttl = int(change.findtext(".//{*}TTL", ""))
        texts = [element.text or "" for element in change.findall(".//{*}Value")]
        if not all(map(is_quoted, texts)):
            return _error(400, "InvalidChangeBatch", "Value should be enclosed in quotation marks")
        match change.findtext("{*}Action"), change.findtext(".//{*}Type"):
            case "UPSERT", "TXT":
                self.replace_set(name, map(parse_txt, texts), ttl)
            case "DELETE", "TXT" if self.matches_set(name, map(parse_txt, texts), ttl):
                self.delete_set(name)
            case _:
                return _error(400, "InvalidChangeBatch", "The values provided do not match the current values")
        return _xml(
            200, "ChangeResourceRecordSets", "<ChangeInfo><Id>/change/C1</Id><Status>PENDING</Status></ChangeInfo>"
        )


def _sort_key(name: str) -> list[str]:
    return name.rstrip(".").split(".")[::-1]


def _describe(name: str, records: Sequence[Record]) -> str:
    values = "".join(
        f"<ResourceRecord><Value>{escape(quote_txt(record.value))}</Value></ResourceRecord>" for record in records
    )
    return (
        f"<ResourceRecordSet><Name>{name}</Name><Type>TXT</Type><TTL>{records[0].ttl}</TTL>"
        f"<ResourceRecords>{values}</ResourceRecords></ResourceRecordSet>"
    )


def _xml(status: int, operation: str, content: str) -> Reply:
    body = f'<{operation}Response xmlns="{_NAMESPACE}">{content}</{operation}Response>'
    return Reply(status=status, headers=((b"Content-Type", b"text/xml"),), body=body.encode())


def _error(status: int, code: str, message: str) -> Reply:
    return _xml(status, "Error", f"<Error><Type>Sender</Type><Code>{code}</Code><Message>{message}</Message></Error>")
