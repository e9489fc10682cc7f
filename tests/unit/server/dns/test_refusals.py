"""Tests classification of DNS provider errors.

The texts are from the providers' documentation, as the libraries pass them on.
"""

from __future__ import annotations

import pytest

from acme_manager.server.dns.providers import classify_provider_error


@pytest.mark.parametrize(
    "error",
    [
        "route53: failed to change record set: operation error Route 53: ChangeResourceRecordSets, exceeded maximum "
        "number of attempts, 5, https response error StatusCode: 400, api error Throttling: Rate exceeded",
        "operation error Route 53: ChangeResourceRecordSets, https response error StatusCode: 400, "
        "PriorRequestNotComplete: The request was rejected because Route 53 was still processing a prior request.",
        "googlecloud: googleapi: Error 403: Rate Limit Exceeded, rateLimitExceeded",
        "googleapi: Error 403: Quota exceeded for quota metric 'Write requests' and limit 'Write limit for a minute for"
        " a region' of service 'dns.googleapis.com'",
        "azuredns: PUT https://management.azure.com/: RESPONSE 429: 429 Too Many Requests ERROR CODE: TooManyRequests",
        "alicloud: API call failed: SDK.ServerError ErrorCode: Throttling.User Message: Request was denied due to user "
        "flow control.",
        "tencentcloud: [TencentCloudSDKError] Code=RequestLimitExceeded, Message=Your current request times equals to "
        "`21` in a second, which exceeds the frequency limit `20` for a second. Please reduce the frequency of calls.",
        "[TencentCloudSDKError] Code=InvalidParameter.OperationIsTooFrequent, Message=The operation is too frequent.",
        '{"status_code":403,"error_code":"DNS.0014","error_message":"Request forbidden by flow control."}',
        "cloudflare: failed to create TXT record: 971: Please wait and consider throttling your request speed",
        'lexicon: HTTPError: 400 Client Error: Bad Request {"error": ["Rate limit exceeded"]}',
        "dreamhost: add TXT record failed: slow_down_bucko (hourly limit)",
        "hurricane: attempt to change TXT record _acme-challenge.example.com returned interval",
        '{"code": "TOO_MANY_REQUESTS"}',
        "400: Too many API calls",
        "validation error: more than 180 requests per minute, please wait",
        "rpc error: code = ResourceExhausted desc = Quota limit dns.apiRequests.rate exceeded",
    ],
)
def test_rate_limit_errors_are_classified_as_unavailable(error: str) -> None:
    assert classify_provider_error(error) == "unavailable"


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        ("pdns: dial tcp 127.0.0.1:8081: connect: connection refused", "unavailable"),
        ("gandiv5: unexpected status code: [status code: 502] body: Bad Gateway", "unavailable"),
        (
            "route53: api error InvalidClientTokenId: The security token is invalid. 403",
            "credentials",
        ),
        ("rfc2136: failed to insert: DNS update failed: server replied: REFUSED", "credentials"),
        ("ovh: some credentials information are missing: OVH_ENDPOINT", "credentials"),
        ("route53: failed to determine hosted zone ID: zone example.com. not found", "zone"),
        ("digitalocean: 404 Not Found", "zone"),
        ("desec: failed to update records: domainName=a.test: 400: Duplicate record content: this is identical", ""),
        ("ovh: 403 Forbidden: /domain/zone/duplicate.example.com", "credentials"),
        ("something else", ""),
    ],
)
def test_other_errors_are_classified_by_text(error: str, cause: str) -> None:
    assert classify_provider_error(error) == cause
