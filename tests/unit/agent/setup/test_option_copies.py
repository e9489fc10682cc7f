"""Which lines are switched from an old ACME client's folder to copies."""

from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.agent.setup.web_servers import apache, nginx
from acme_manager.agent.setup.web_servers.option_copies import plan_option_copies
from tests.unit.agent.certbot_files import write
from tests.unit.agent.setup.nginx_site import use_nginx_site

OPTIONS = "ssl_protocols TLSv1.3;\n"
CERTBOT_FILES = {"old/live/README": "", "old/renewal/a.conf": ""}


@pytest.fixture(autouse=True)
def old_client(tmp_path, monkeypatch):
    write(tmp_path, {"old/options.conf": OPTIONS, "old/dh.pem": "parameters", "web/sites": ""})
    use_nginx_site(monkeypatch, tmp_path / "web/sites")


def site(lines: str, certificate: str = "/new.pem") -> str:
    return f"server {{ listen 443 ssl; ssl_certificate {certificate}; {lines} }}\n"


def plan(folder: Path, files: dict[str, str], server=nginx.WEB_SERVER):
    """Return the new texts by file, and the warnings. `@` stands for the test's folder."""
    write(folder, {name: text.replace("@", str(folder)) for name, text in files.items()})
    change = plan_option_copies(server, lambda file: file == Path("/new.pem"))
    texts = {str(edit.path.relative_to(folder)): edit.after.replace(str(folder), "@") for edit in change.edits}
    return texts, "\n".join(change.warnings)


@pytest.mark.parametrize(
    "client_files", [CERTBOT_FILES, {"old/account.conf": ""}, {"old/accounts/a": "", "old/certificates/a": ""}]
)
def test_only_the_managed_sites_get_copies_from_the_folder_of_any_client(tmp_path, client_files):
    lines = 'include "@/old/options.conf"; ssl_dhparam ../old/dh.pem; location / { include @/old/options.conf; }'
    other_site = site(lines, "/old.pem")
    switched = lines.replace("@/old", "@/web/acme-manager").replace("../old", "@/web/acme-manager")
    assert plan(tmp_path, {**client_files, "web/sites": site(lines) + other_site}) == (
        {
            "web/acme-manager/options.conf": OPTIONS,
            "web/acme-manager/dh.pem": "parameters",
            "web/sites": site(switched) + other_site,
        },
        "",
    )


@pytest.mark.parametrize(
    "files",
    [
        {"web/sites": site("include @/old/options.conf;")},
        {"web/sites": site("include @/old/options.conf;"), "account.conf": ""},
        {"web/sites": "include @/old/options.conf;" + site("", "/old.pem"), **CERTBOT_FILES},
    ],
)
def test_other_folders_and_web_servers_without_a_managed_site_stay_unchanged(tmp_path, files):
    assert plan(tmp_path, files) == ({}, "")


def test_global_lines_snippets_links_and_nested_files_are_switched(tmp_path):
    (tmp_path / "web/link.pem").symlink_to("../old/dh.pem")
    files = {
        "web/sites": "ssl_dhparam link.pem;\n" + site("include snippet;"),
        "web/snippet": "include @/old/options.conf;",
        "old/options.conf": "ssl_dhparam @/old/dh.pem;",
    }
    texts, _ = plan(tmp_path, CERTBOT_FILES | files)
    assert texts == {
        "web/acme-manager/link.pem": "parameters",
        "web/acme-manager/dh.pem": "parameters",
        "web/acme-manager/options.conf": "ssl_dhparam @/web/acme-manager/dh.pem;",
        "web/snippet": "include @/web/acme-manager/options.conf;",
        "web/sites": "ssl_dhparam @/web/acme-manager/link.pem;\n" + site("include snippet;"),
    }


def test_existing_copy_is_reused_only_if_its_content_is_the_same(tmp_path):
    files = {
        "web/sites": site("include @/old/options.conf; ssl_dhparam @/old/dh.pem;"),
        "web/acme-manager/options.conf": "# edited\n",
        "web/acme-manager/dh.pem": "parameters",
    }
    texts, _ = plan(tmp_path, CERTBOT_FILES | files)
    assert texts == {
        "web/acme-manager/options-2.conf": OPTIONS,
        "web/sites": site("include @/web/acme-manager/options-2.conf; ssl_dhparam @/web/acme-manager/dh.pem;"),
    }


@pytest.mark.parametrize(
    ("files", "reason"),
    [
        ({"web/sites": site("include @/old/*.conf;")}, "not a single file"),
        ({"web/sites": "include @/old/site;", "old/site": site("")}, "contains sites"),
        ({"web/sites": "# Managed by Puppet. DO NOT EDIT\n" + site("include @/old/options.conf;")}, "generates"),
    ],
)
def test_line_that_cannot_be_switched_is_named(tmp_path, files, reason):
    texts, warnings = plan(tmp_path, CERTBOT_FILES | files)
    assert texts == {}
    assert f"{tmp_path}/web/sites still needs {tmp_path}/old/" in warnings
    assert reason in warnings


def test_copy_of_a_private_file_is_private_and_is_not_printed(tmp_path):
    write(tmp_path, {**CERTBOT_FILES, "web/sites": site(f"include {tmp_path}/old/options.conf;")})
    (tmp_path / "old").chmod(0o700)
    copy, _ = plan_option_copies(nginx.WEB_SERVER, lambda _: True).edits
    assert copy.mode == 0o600
    assert "TLSv1.3" not in copy.diff


def test_apache_gets_copies_of_includes_and_parameters(tmp_path, monkeypatch):
    monkeypatch.setattr(apache, "_get_config_folder", lambda: tmp_path / "web")
    lines = (
        "<IfModule mod_ssl.c>\nInclude @/old/options.conf\n</IfModule>\nSSLOpenSSLConfCmd DHParameters @/old/dh.pem\n"
    )
    unchanged = "IncludeOptional @/old/missing.conf\nInclude ${OLD}/options.conf\n"

    def configure(own_lines: str) -> str:
        return (
            "Define OLD @/old\n"
            f"<VirtualHost *:443>\nSSLCertificateFile /new.pem\n{own_lines}{unchanged}</VirtualHost>\n"
            f"<VirtualHost *:443>\nSSLCertificateFile /old.pem\n{lines}</VirtualHost>\n"
        )

    files = {"old/options.conf": "SSLEngine on\n", "web/apache2.conf": configure(lines)}
    texts, warnings = plan(tmp_path, CERTBOT_FILES | files, apache.WEB_SERVER)
    assert texts == {
        "web/acme-manager/options.conf": "SSLEngine on\n",
        "web/acme-manager/dh.pem": "parameters",
        "web/apache2.conf": configure(lines.replace("@/old", "@/web/acme-manager")),
    }
    assert warnings.count("Warning") == warnings.count("the line has a variable") == 1
