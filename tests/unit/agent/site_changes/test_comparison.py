"""What `sync` would do, for tables of blocks, certificates and earlier blocks."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from acme_manager.agent.site_changes import history as history_module
from acme_manager.agent.site_changes.blocks import list_site_blocks
from acme_manager.agent.site_changes.comparison import compare_sites
from acme_manager.agent.site_changes.history import add_to_history
from acme_manager.agent.site_changes.model import (
    CertificateFile,
    FileOrigin,
    HostBlocks,
    ManagedCertificate,
    SiteBlock,
    SiteComparison,
    SiteHistory,
    SiteSource,
)
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.nginx import read_nginx_sites
from tests.unit.agent.site_changes.summary import summarize_changes, summarize_sites

NGINX = SiteSource("nginx", "/etc/nginx/nginx.conf")
HAPROXY = SiteSource("haproxy", "/etc/haproxy/haproxy.cfg")
A = ManagedCertificate(identity="A", uid="1", names=["a.test", "www.a.test"])
B = ManagedCertificate(identity="B", uid="2", names=["b.test"])
WILDCARD = ManagedCertificate(identity="W", uid="3", names=["*.w.test"])
BOTH = "a.test www.a.test"


def plain(names: str, source: SiteSource = NGINX, **fields: Any) -> SiteBlock:
    return SiteBlock(source=source, file=Path("/site"), names=names.split(), **fields)


def redirect(names: str) -> SiteBlock:
    return plain(names, redirects_to_https=True)


def tls(names: str, certificate: ManagedCertificate | FileOrigin, covered: str = "", **fields: Any) -> SiteBlock:
    if isinstance(certificate, FileOrigin):
        file = CertificateFile(path=Path("/other", names), origin=certificate, names=(covered or names).split())
    else:
        identity = certificate.identity
        file = CertificateFile(
            path=Path(identity), origin=FileOrigin.MANAGED, names=certificate.names, identity=identity
        )
    return plain(names, has_tls=True, certificates=[file], **fields)


def compare(
    blocks: Sequence[SiteBlock],
    certificates: Sequence[ManagedCertificate] = (),
    earlier: Sequence[SiteBlock] = (),
    *,
    left_out: Sequence[str] = (),
    named: Sequence[str] = (),
    **host: Any,
) -> SiteComparison:
    history = add_to_history(SiteHistory(left_out_names=frozenset(left_out)), earlier, ())
    return compare_sites(
        HostBlocks(blocks=blocks, **{"sources": [NGINX, HAPROXY], **host}), certificates, history, named
    )


@pytest.mark.parametrize(
    ("blocks", "host", "unlisted"),
    [
        ([tls("a.test", A, is_default=True)], {}, ["www.a.test"]),
        ([tls("a.test", A), redirect(BOTH)], {}, []),
        ([tls("a.test *.a.test", A)], {}, []),
        ([tls("a.test ~^www", A)], {}, []),
        ([tls("a.test", A)], {"read_errors": ["permission denied"]}, []),
    ],
    ids=["default site", "redirect", "wildcard", "regular expression", "unreadable"],
)
def test_name_is_unlisted_only_if_no_site_can_list_the_name(blocks, host, unlisted) -> None:
    assert compare(blocks, [A], **host).unlisted_names == {"A": unlisted}


ADDITIONS = {
    "unchanged": ([tls(BOTH, A), redirect(BOTH)], []),
    "new site": ([plain("www.n.test n.test _ localhost box ~^x n.* 10.0.0.1")], ["new +www.n.test +n.test"]),
    "no valid name": ([plain("localhost")], []),
    "new site with a www block": ([plain("n.test"), plain("www.n.test")], ["new +n.test +www.n.test"]),
    "two new sites": ([plain("n.test"), plain("m.test")], ["new +n.test", "new +m.test"]),
    "wildcard site": ([plain("n.test *.n.test www.n.test")], ["new +n.test +*.n.test"]),
    "covered by a wildcard": ([plain("x.w.test")], ["W =x.w.test"]),
    "partly covered by a wildcard": ([plain("x.w.test n.test")], ["new +x.w.test +n.test"]),
    "copied file": ([tls(BOTH, A), tls("n.test", A)], ["new +n.test"]),
    "copied file with a wildcard": ([tls("x.w.test", WILDCARD), tls("y.w.test", WILDCARD)], []),
    "added name": ([tls("b.test shop.test", B)], ["B +shop.test"]),
    "name added to the HTTP block": ([tls("b.test", B), plain("b.test shop.test")], ["B +shop.test"]),
    "added www block": ([tls("b.test", B), plain("www.b.test")], ["B +www.b.test"]),
    "copied www block": ([tls("b.test", B), tls("www.b.test", A)], ["B +www.b.test"]),
    "name that only redirects": ([tls("a.test", A), redirect(BOTH)], []),
    "shared redirect": (
        [redirect(f"{BOTH} b.test www.b.test n.test"), tls(BOTH, A), tls("b.test", B), tls("n.test", A)],
        ["new +n.test", "B +www.b.test"],
    ),
    "old file without TLS": ([plain(BOTH)], ["A =a.test =www.a.test"]),
    "catch-all with the certificate": ([plain("b.test"), tls("", B, is_catch_all=True)], []),
    "certbot again": ([tls(BOTH, FileOrigin.ACME)], ["A =a.test =www.a.test"]),
    "certbot --expand": ([tls("b.test x.test", FileOrigin.ACME)], ["B +x.test =b.test"]),
    "name only in certbot's file": ([tls("b.test", FileOrigin.ACME, "b.test x.test")], ["B +x.test =b.test"]),
    "new certbot site": ([tls("n.test", FileOrigin.ACME)], ["new +n.test"]),
    "placeholder": ([tls("n.test", FileOrigin.PLACEHOLDER)], ["new +n.test"]),
    "purchased": ([tls("n.test", FileOrigin.OWN), plain("n.test www.n.test")], []),
    "chosen at run time": ([tls("n.test", FileOrigin.UNKNOWN)], []),
    "own certificate on a second port": ([tls("b.test", B), tls("b.test", FileOrigin.OWN)], []),
    "behind a proxy": (
        [plain("b.test x.w.test"), tls("b.test", B, source=HAPROXY), tls("*.w.test", WILDCARD, source=HAPROXY)],
        [],
    ),
    "in two web servers": (
        [tls("n.test", FileOrigin.ACME), tls("n.test", FileOrigin.ACME, source=HAPROXY)],
        ["new +n.test"],
    ),
    "backend": ([plain("n.test", is_editable=False)], []),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize(("blocks", "expected"), ADDITIONS.values(), ids=ADDITIONS)
def test_additions(blocks: list[SiteBlock], expected: list[str]) -> None:
    assert summarize_changes(compare(blocks, [A, B, WILDCARD])) == expected


REMOVALS = {
    "name": ([tls("a.test", A)], ["A -www.a.test"]),
    "primary name": ([tls("www.a.test", A)], ["A -a.test"]),
    "replaced name": ([tls("a.test x.test", A)], ["A +x.test -www.a.test"]),
    "site": ([], ["A unused"]),
    "renamed site that names the files": ([tls("n.test", A)], ["new +n.test", "A unused"]),
    "renamed site with a pattern": ([tls("n.test ~^w", A)], ["new +n.test"]),
    "name in the HTTP block": ([tls("a.test", A), redirect(BOTH)], []),
    "name in a backend": ([tls("a.test", A), plain("www.a.test", is_editable=False)], []),
    "catch-all": ([tls("a.test", A), tls("", A, is_catch_all=True)], []),
    "catch-all without the certificate": ([tls("a.test", A), plain("", is_catch_all=True)], ["A -www.a.test"]),
    "default site": ([tls("a.test", A, is_default=True)], []),
    "pattern": ([tls("a.test www.a.*", A)], []),
    "regular expression": ([tls("a.test ~^w", A)], []),
    "replaced by a purchase": ([tls(BOTH, FileOrigin.OWN), redirect(BOTH)], ["A unused"]),
    "now chosen at run time": ([tls(BOTH, FileOrigin.UNKNOWN, "other.test")], []),
    "back on certbot's files": ([tls(BOTH, FileOrigin.ACME)], ["A =a.test =www.a.test"]),
}


@pytest.mark.parametrize(("blocks", "expected"), REMOVALS.values(), ids=REMOVALS)
def test_removals(blocks: list[SiteBlock], expected: list[str]) -> None:
    assert summarize_changes(compare(blocks, [A], [tls(BOTH, A)])) == expected


@pytest.mark.parametrize("blocks", [[], [tls("a.test", A)]])
def test_nothing_is_dropped_in_doubt(blocks: list[SiteBlock]) -> None:
    earlier = [tls(BOTH, A)]
    assert compare(blocks, [A], earlier).changes
    assert not compare(blocks, [A]).changes
    assert not compare(blocks, [A], earlier, read_errors=["unreadable"]).changes
    assert not compare(blocks, [A], earlier, sources=[HAPROXY]).changes
    assert not compare(blocks, [A], earlier, proxied_names=BOTH.split()).changes
    assert not compare(blocks, [replace(A, is_fixed=True)], earlier).changes
    assert not compare(blocks, [replace(A, has_other_uses=True)], earlier).changes


def test_name_that_no_site_had_keeps_the_certificate() -> None:
    assert summarize_changes(compare([], [A], [tls("www.a.test", A)])) == ["A -www.a.test"]


def test_wildcard_is_unused_after_its_last_site() -> None:
    earlier = [tls("x.w.test", WILDCARD), tls("y.w.test", WILDCARD)]
    assert not compare(earlier[:1], [WILDCARD], earlier).changes
    comparison = compare([], [WILDCARD], earlier)
    assert summarize_changes(comparison) == ["W unused"]
    assert summarize_sites(comparison) == ["*.w.test: removed W"]


def test_dropped_name_returns_to_its_certificate() -> None:
    earlier = [tls("old.test", replace(B, names=["b.test", "old.test"]))]
    comparison = compare([tls("b.test", B), tls("old.test", FileOrigin.ACME)], [B], earlier)
    assert summarize_changes(comparison) == ["B +old.test"]
    assert summarize_sites(comparison) == ["b.test: current B", "old.test: other_files B"]


def test_name_for_a_fixed_certificate_gets_a_new_certificate() -> None:
    assert summarize_changes(compare([tls("b.test x.test", B)], [replace(B, is_fixed=True)])) == ["new +x.test"]


def test_sites_that_are_left_alone_count_once_they_are_named() -> None:
    blocks = [plain("l.test www.l.test"), tls("o.test", FileOrigin.OWN), tls("b.test dead.test", B)]
    left_out = ["l.test", "dead.test"]
    comparison = compare(blocks, [B], left_out=left_out)
    assert summarize_sites(comparison) == [
        "l.test www.l.test: left_out",
        "o.test: own_certificate",
        "b.test dead.test: current B",
    ]
    assert not comparison.changes
    named = compare(blocks, [B], left_out=left_out, named=["www.l.test", "o.test", "b.test"])
    assert summarize_changes(named) == ["new +l.test +www.l.test", "new +o.test", "B +dead.test"]


def test_only_a_tls_block_with_a_managed_or_its_own_certificate_has_uncovered_names() -> None:
    blocks = [
        tls("b.test x.test *.b.test", B),
        tls("copy.test", B),
        plain("n.test"),
        tls("o.test", FileOrigin.OWN, "p.test"),
        tls("paid.test www.paid.test *.paid.test", FileOrigin.OWN, "paid.test"),
    ]
    uncovered = {site.names[0]: (site.identity, site.uncovered_names) for site in compare(blocks, [B]).sites}
    assert uncovered == {
        "b.test": ("B", ["x.test"]),
        "copy.test": ("B", ["copy.test"]),
        "n.test": ("", []),
        "o.test": ("", []),
        "paid.test": ("", ["www.paid.test"]),
    }


SITE_A = tls("a.test", A)
OTHER_FALLBACK = tls("b.test", B, is_https_fallback=True)
NAMES_WITHOUT_TLS = {
    "another site answers": ([OTHER_FALLBACK, SITE_A], ["www.a.test"]),
    "in both blocks": ([OTHER_FALLBACK, tls(BOTH, A)], []),
    "the site is the default": ([tls("a.test", A, is_https_fallback=True), tls("b.test", B)], []),
    "the default has the certificate": ([tls("", A, is_https_fallback=True), SITE_A], []),
    "matching pattern": ([OTHER_FALLBACK, tls("a.test www.a.*", A)], []),
    "other pattern": ([OTHER_FALLBACK, tls("a.test shop.*", A)], ["www.a.test"]),
    "HTTP block with content": ([OTHER_FALLBACK, SITE_A, plain("www.a.test")], []),
}


@pytest.mark.parametrize(("blocks", "expected"), NAMES_WITHOUT_TLS.values(), ids=NAMES_WITHOUT_TLS)
def test_name_that_only_redirects_needs_a_tls_block(blocks: list[SiteBlock], expected: list[str]) -> None:
    comparison = compare([*blocks, redirect(BOTH)], [A, B])
    assert [name for site in comparison.sites for name in site.names_without_tls] == expected


def test_alias_in_the_http_block_alone_is_reported_instead_of_repaired() -> None:
    blocks = [OTHER_FALLBACK, tls("a.test", A), plain(BOTH)]
    comparison = compare(blocks, [A, B])
    assert [name for site in comparison.sites for name in site.names_without_tls] == ["www.a.test"]
    assert not summarize_changes(comparison)


@pytest.mark.parametrize(("option", "expected"), [("", "a.test"), ("default_server", "b.test")])
def test_https_fallback_is_the_declared_or_else_the_first_site(option: str, expected: str, tmp_path: Path) -> None:
    file = tmp_path / "nginx.conf"
    file.write_text(
        "http { server { listen 8443 ssl; server_name admin.test; } server { listen 443 ssl; server_name a.test; } "
        f"server {{ listen 443 ssl {option}; server_name b.test; }} }}"
    )
    blocks = list_site_blocks(ConfigFiles(), NGINX, read_nginx_sites(ConfigFiles(), file), Mock())
    assert [block.names for block in blocks if block.is_https_fallback] == [[expected]]


def test_full_history_keeps_the_installed_certificates(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history_module, "MAX_HISTORY_NAMES", 2)
    history = add_to_history(SiteHistory(), [tls(BOTH, A), tls("b.test uncovered.test", B)], ["B"])
    assert history == SiteHistory(site_names={"B": frozenset({"b.test"})}, sources={"b.test": NGINX})


FORMER = [tls(BOTH, A)]


@pytest.mark.parametrize(
    ("blocks", "certificate", "earlier", "expected"),
    [
        ([tls("a.test", A)], A, FORMER, {}),
        ([tls("a.test", A, is_default=True)], A, FORMER, {"www.a.test": "DEFAULT_SITE"}),
        ([tls("a.test ~^w", A)], A, FORMER, {"www.a.test": "DEFAULT_SITE", "~^w": "NO_DNS_NAME"}),
        ([tls("a.test", A)], A, [], {"www.a.test": "NEVER_LISTED"}),
        ([tls("_", A, is_catch_all=True)], A, [], {}),
        ([tls("", A)], A, FORMER, {"a.test": "FILES_IN_USE", "www.a.test": "FILES_IN_USE"}),
        ([tls("a.test", A)], replace(A, is_fixed=True), FORMER, {"www.a.test": "FIXED_CERTIFICATE"}),
        ([tls("a.test", A)], replace(A, has_other_uses=True), FORMER, {"www.a.test": "OTHER_USES"}),
        ([tls(BOTH, A), plain("localhost intranet")], A, [], {"intranet": "NO_DNS_NAME"}),
        ([tls(BOTH, A), plain("a.test api.test", is_editable=False)], A, [], {"api.test": "NOT_EDITABLE"}),
        ([tls("x.w.test", WILDCARD)], WILDCARD, [], {}),
    ],
)
def test_each_kept_or_skipped_name_has_a_reason(blocks, certificate, earlier, expected) -> None:
    history = add_to_history(SiteHistory(), earlier, {certificate.identity})
    comparison = compare_sites(HostBlocks(blocks=blocks, sources=[NGINX]), [certificate], history)
    assert {item.name: item.reason.name for item in comparison.unchanged_names} == expected
