"""The restoration of sites, as tables: saved copies and present files in, edits or refusals out."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from acme_manager.agent.setup.sites.originals import SavedFiles, derive_originals
from acme_manager.agent.setup.sites.restore import SiteFacts, plan_site_restoration

Files = str | Mapping[str, str]
"""The texts of files by their names, or the text of the file `site`."""

AGENT_FILES = ["/new.pem", "/new.key"]
ROUTE = "  include acme-manager/challenge-route*.conf;\n"


def by_path(files: Files) -> dict[Path, str]:
    return {Path("/", name): text for name, text in ({"site": files} if isinstance(files, str) else files).items()}


def record(before: Files, after: Files | None, agent_files: Sequence[str] = AGENT_FILES) -> SavedFiles:
    return SavedFiles(before=by_path(before), after=None if after is None else by_path(after), agent_files=agent_files)


def restore(
    web_server: str, records: Sequence[SavedFiles], now: Files, retired_files: Sequence[str] = AGENT_FILES
) -> tuple[dict[Path, str], Sequence[str]]:
    """Return all files after the planned edits, and the refusals."""
    texts = by_path(now)
    names = {"/old.pem": ["a.test", "*.a.test"], "/other.pem": ["*.a.test"]}
    facts = SiteFacts(web_server=web_server, texts=texts, certificate_names=names, retired_files=retired_files)
    plan = plan_site_restoration(facts, [derive_originals(web_server, saved) for saved in records])
    assert all(edit.before == texts.get(edit.path, "") for edit in plan.edits)
    return texts | {edit.path: edit.after for edit in plan.edits}, plan.refusals


def server(*certificates: str, names: str = "a.test", listen: str = "443 ssl", rest: str = "") -> str:
    lines = [f"listen {address};" for address in listen.split(", ")] + [f"server_name {names};"]
    lines += [f"ssl_certificate /{name}.pem;" for name in certificates]
    lines += [f"ssl_certificate_key /{name}.key;" for name in certificates]
    return "server {\n" + "".join(f"  {line}\n" for line in [*lines, *rest.splitlines()]) + "}\n"


def virtual_host(certificate: str = "", *, names: str = "a.test", port: int = 443, rest: str = "") -> str:
    name, *aliases = names.split()
    lines = [f"ServerName {name}", *(f"ServerAlias {alias}" for alias in aliases)]
    if certificate:
        lines += [f"SSLCertificateFile /{certificate}.pem", f"SSLCertificateKeyFile /{certificate}.key"]
    body = "".join(f"\t{line}\n" for line in [*lines, *rest.splitlines()])
    return f"<VirtualHost *:{port}>\n{body}</VirtualHost>\n"


def frontend(*lines: str) -> str:
    return "frontend web\n" + "".join(f"  {line}\n" for line in lines)


def caddy_site(*lines: str, addresses: str = "a.test") -> str:
    return f"{addresses} {{\n" + "".join(f"\t{line}\n" for line in lines) + "}\n"


OLD = server("old")
NEW = server("new")
REPLACED = record(OLD, NEW)
TLS_ADDED = record(server(listen="80"), server("new", listen="443 ssl, 80"))
INLINED = record(server(rest="include tls.conf;"), server("new", rest="ssl_protocols TLSv1.3;"))
OPTIONS_COPIED = record(server("old", rest="include /certbot.conf;"), server("new", rest="include /copy.conf;"))
SPLIT = record(server("old", names="a.test b.test"), server("old", names="b.test") + "\n" + NEW)
RSA_ADDED = record(NEW, server("rsa", "new"), ["/rsa.pem", "/rsa.key"])
TWO_REPLACED = record(
    server("old", names="x.a.test") + server("other", names="y.a.test"),
    server("new", names="x.a.test") + server("new", names="y.a.test"),
)
EDIT = "gzip on;"

NGINX_CASES = {
    "unchanged file": ([record(f"# old\n{OLD}", NEW)], NEW, f"# old\n{OLD}"),
    "renamed file": ([REPLACED], {"renamed": NEW}, {"renamed": OLD}),
    "moved into the main file": ([REPLACED], {"main": f"http {{\n{NEW}}}"}, {"main": f"http {{\n{OLD}}}"}),
    "line below the key": ([REPLACED], server("new", rest=EDIT), server("old", rest=EDIT)),
    "one line": ([REPLACED], NEW.replace("\n", ""), OLD.replace("\n", "")),
    "added name": ([REPLACED], server("new", names="a.test b.test"), server("old", names="a.test b.test")),
    "copy for another port": (
        [REPLACED],
        {"site": NEW, "copy": server("new", listen="8443 ssl")},
        {"site": OLD, "copy": server("old", listen="8443 ssl")},
    ),
    "other name that the original covers": (
        [REPLACED],
        server("new", names="x.a.test"),
        server("old", names="x.a.test"),
    ),
    "other name that the original lacks": ([REPLACED], server("new", names="b.test"), server("new", names="b.test")),
    "user's own certificate": ([REPLACED], server("mine"), server("mine")),
    "manually restored": ([REPLACED], OLD, OLD),
    "deleted file": ([REPLACED], {}, {}),
    "only a route was added": ([REPLACED], NEW.replace("{\n", "{\n" + ROUTE), OLD),
    "each site gets its own original": (
        [TWO_REPLACED],
        {"y": server("new", names="y.a.test"), "x": server("new", names="x.a.test")},
        {"y": server("other", names="y.a.test"), "x": server("old", names="x.a.test")},
    ),
    "two setups of one certificate": (
        [record(server("other", names="y.a.test"), server("new", names="y.a.test")), record(OLD, NEW)],
        server("new", names="y.a.test") + NEW,
        server("other", names="y.a.test") + OLD,
    ),
    "no TLS": ([TLS_ADDED], server("new", listen="443 ssl http2, 80", rest=EDIT), server(listen="80", rest=EDIT)),
    "inlined include": (
        [INLINED],
        server("new", rest=f"ssl_protocols TLSv1.3;\n{EDIT}"),
        server(rest=f"include tls.conf;\n{EDIT}"),
    ),
    "copied options": (
        [OPTIONS_COPIED],
        server("new", rest=f"include /copy.conf;\n{EDIT}"),
        server("old", rest=f"include /certbot.conf;\n{EDIT}"),
    ),
    "copied options that the user has removed": ([OPTIONS_COPIED], NEW, OLD),
    "split site": (
        [SPLIT],
        {"b": server("old", names="b.test", rest=EDIT), "a": f"# a\n{NEW}"},
        {"b": server("old", names="a.test b.test", rest=EDIT), "a": "# a\n"},
    ),
    "split site whose copy has the user's certificate": (
        [SPLIT],
        server("old", names="b.test") + server("mine"),
        server("old", names="b.test") + server("mine"),
    ),
    "default site that has got a name": (
        [record(server("old", names="_"), server("old", names="b.test _") + "\n" + NEW)],
        server("old", names="b.test _", rest=EDIT) + "\n" + NEW,
        server("old", names="_", rest=EDIT),
    ),
    "removal of a split site": (
        [record(server("old", names="b.test") + "\n" + NEW, server("old", names="a.test b.test"), [])],
        server("old", names="a.test b.test", rest=EDIT),
        server("old", names="b.test", rest=EDIT) + "\n" + NEW,
    ),
    "certificate beside a later one": ([REPLACED], server("rsa", "new"), server("rsa")),
    "both certificates": ([RSA_ADDED, REPLACED], server("rsa", "new", rest=EDIT), server("old", rest=EDIT)),
    "last of two certificates": ([RSA_ADDED, REPLACED], server("rsa"), OLD),
    "removal": ([record(NEW, OLD, [])], server("old", rest=EDIT), server("new", rest=EDIT)),
    "removal of TLS": (
        [record(server("new", listen="443 ssl, 80"), server(listen="80"), [])],
        server(listen="80", rest=EDIT),
        server("new", listen="443 ssl, 80", rest=EDIT),
    ),
}

PLAIN_HOST = virtual_host(port=80)
HOST_ADDED = record(PLAIN_HOST, f"{PLAIN_HOST}\n{virtual_host('new')}")
CHAIN = "SSLCertificateChainFile /chain.pem"
APACHE_CASES = {
    "renamed and edited": (
        [record(virtual_host("old", rest=CHAIN), virtual_host("new"))],
        {"renamed": virtual_host("new", rest="DocumentRoot /b")},
        {"renamed": virtual_host("old", rest=f"{CHAIN}\nDocumentRoot /b")},
    ),
    "added host with a TLS setting": (
        [HOST_ADDED],
        f"{PLAIN_HOST}\n{virtual_host('new', rest='SSLProtocol TLSv1.3')}",
        PLAIN_HOST,
    ),
    "same edit in both hosts": (
        [HOST_ADDED],
        f"{virtual_host(port=80, names='a.test b.test')}\n{virtual_host('new', names='a.test b.test')}",
        virtual_host(port=80, names="a.test b.test"),
    ),
    "split into an unchanged file": (
        [
            record(
                {"site": virtual_host("old", names="b.test a.test"), "first": PLAIN_HOST},
                {"site": virtual_host("old", names="b.test"), "first": PLAIN_HOST + virtual_host("new")},
            )
        ],
        {"site": virtual_host("old", names="b.test", rest="Options None"), "first": PLAIN_HOST + virtual_host("new")},
        {"site": virtual_host("old", names="b.test a.test", rest="Options None"), "first": PLAIN_HOST},
    ),
    "removal of an added host": (
        [record(f"{PLAIN_HOST}\n{virtual_host('new')}", PLAIN_HOST, [])],
        f"# edited\n{PLAIN_HOST}",
        f"# edited\n{PLAIN_HOST}\n{virtual_host('new')}",
    ),
}

BIND = "bind :443 ssl"
LIST_BIND = "bind :8443 ssl crt-list /list"
BIND_ADDED = record(frontend("bind :80"), frontend("bind :80", f"{BIND} crt /new.pem"))
LIST_CREATED = record(
    {"site": frontend(f"{BIND} crt /old.pem"), "list": ""},
    {"site": frontend(f"{BIND} crt /new.pem crt-list /list"), "list": "/old.pem b.test\n"},
)
HAPROXY_CASES = {
    "edited bind": (
        [record(frontend(f"{BIND} crt /old.pem crt /gone.pem"), frontend(f"{BIND} crt /new.pem crt /gone.pem"))],
        frontend(f"{BIND} crt /new.pem alpn h2 crt /mine.pem # note"),
        frontend(f"{BIND} crt /old.pem alpn h2 crt /mine.pem # note"),
    ),
    "added bind": ([BIND_ADDED], frontend("bind :80", f"{BIND} crt /new.pem alpn h2"), frontend("bind :80")),
    "added bind with another certificate": (
        [BIND_ADDED],
        frontend("bind :80", f"{BIND} crt /new.pem crt /mine.pem"),
        frontend("bind :80", f"{BIND} crt /mine.pem"),
    ),
    "created list": (
        [LIST_CREATED],
        {"site": frontend(f"{BIND} crt /new.pem crt-list /list", "mode http"), "list": "/old.pem b.test\n"},
        {"site": frontend(f"{BIND} crt /old.pem", "mode http"), "list": ""},
    ),
    "created list that another bind uses": (
        [LIST_CREATED],
        {"site": frontend(f"{BIND} crt /new.pem crt-list /list", LIST_BIND), "list": "/old.pem b.test\n"},
        {"site": frontend(f"{BIND} crt /old.pem", LIST_BIND), "list": "/old.pem b.test\n"},
    ),
    "renamed and edited list": (
        [record("/old.pem [alpn h2] a.test\n", "/new.pem [alpn h2] a.test\n")],
        {"renamed": "/mine.pem\n/new.pem [alpn h2] a.test\n"},
        {"renamed": "/mine.pem\n/old.pem [alpn h2] a.test\n"},
    ),
}

TLS = "tls /new.pem /new.key"
HANDLER = ("handle {", "\trespond 200", "}")
CADDY_CASES = {
    "automatic HTTPS": ([record(caddy_site(), caddy_site(TLS))], caddy_site(TLS, *HANDLER), caddy_site(*HANDLER)),
    "moved to an imported file": (
        [record(caddy_site("tls internal"), caddy_site(TLS))],
        {"site": "import other\n", "other": caddy_site("log", TLS)},
        {"site": "import other\n", "other": caddy_site("log", "tls internal")},
    ),
    "split site": (
        [record(caddy_site(addresses="a.test, b.test"), f"{caddy_site(addresses='b.test')}\n{caddy_site(TLS)}")],
        f"{caddy_site('log', addresses='b.test')}\n{caddy_site(TLS)}",
        caddy_site("log", addresses="a.test, b.test"),
    ),
}
CASES = {"nginx": NGINX_CASES, "apache": APACHE_CASES, "haproxy": HAPROXY_CASES, "caddy": CADDY_CASES}


@pytest.mark.exhaustive
@pytest.mark.parametrize(("web_server", "case"), [(name, case) for name in CASES for case in CASES[name]])
def test_sites_get_their_original_state_and_keep_later_edits(web_server: str, case: str) -> None:
    records, now, expected = CASES[web_server][case]
    assert restore(web_server, records, now) == (by_path(expected), [])


REFUSALS = [
    ("nginx", REPLACED, NEW.replace("/new.key", "/mine.key"), "/site:5: the setup wrote `ssl_certificate_key"),
    ("nginx", REPLACED, f"# Ansible managed\n{NEW}", "/site:2: another program generates"),
    ("nginx", INLINED, server("new", rest="ssl_protocols TLSv1.2;"), "/site:6: the setup wrote `ssl_protocols"),
    ("nginx", TWO_REPLACED, server("new", names="x.a.test y.a.test"), "/site:1: this site matches several sites"),
    ("nginx", TWO_REPLACED, server("new", names="z.a.test"), "/site:1: this site matches several sites"),
    ("nginx", TLS_ADDED, NEW, "/site:1: this site had no TLS before the setup"),
    ("nginx", TLS_ADDED, server("new", listen="8443 ssl"), "/site:1: this site has no original certificate"),
    ("nginx", SPLIT, NEW, "/site:1: the setup took this site's names from another site"),
    ("nginx", SPLIT, server("old", names="b.test c.test") + NEW, "/site:3: the setup wrote `server_name b.test;`"),
    ("nginx", record(OLD, None), NEW, "/site:1: the setup was killed"),
    ("apache", HOST_ADDED, PLAIN_HOST + virtual_host("new", rest="Alias /a /b"), "/site:8: the setup added this site"),
    ("apache", HOST_ADDED, virtual_host("new", rest="SSLVerifyClient require"), "/site:5: the setup added this site"),
    ("apache", HOST_ADDED, virtual_host("new").replace("*:443", "*:443 *:444"), "/site:1: the setup added this site"),
    ("haproxy", BIND_ADDED, frontend("bind :8443 ssl crt /new.pem"), "/site:2: this site has no original certificate"),
    ("caddy", record(caddy_site(), caddy_site(TLS)), caddy_site(TLS + " {", "}"), "/site:2: the setup wrote `tls"),
]


@pytest.mark.parametrize(("web_server", "saved", "now", "refusal"), REFUSALS, ids=[case[3] for case in REFUSALS])
def test_ambiguous_site_is_refused_with_its_line(web_server: str, saved: SavedFiles, now: str, refusal: str) -> None:
    texts, refusals = restore(web_server, [saved], now)
    assert texts == by_path(now)
    assert [text[: len(refusal)] for text in refusals] == [refusal]


def test_all_refusals_are_listed_and_other_sites_are_restored() -> None:
    edited = NEW.replace("/new.key", "/mine.key")
    texts, refusals = restore("nginx", [REPLACED], {"a": edited, "b": NEW, "c": edited})
    assert texts == by_path({"a": edited, "b": OLD, "c": edited})
    assert [refusal.split()[0] for refusal in refusals] == ["/a:5:", "/c:5:"]


def test_users_own_sites_keep_files_that_are_still_renewed() -> None:
    own_sites = server("new", listen="8443 ssl") + server("new", names="x.a.test")
    assert restore("nginx", [REPLACED], NEW + own_sites, retired_files=()) == (by_path(OLD + own_sites), [])


def test_site_that_has_moved_to_another_port_is_restored_although_its_files_are_still_renewed() -> None:
    texts, _ = restore("nginx", [REPLACED], server("new", listen="8443 ssl"), retired_files=())
    assert texts == by_path(server("old", listen="8443 ssl"))
