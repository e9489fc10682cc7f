"""Configuration changes that make web servers serve a certificate, validated by the web servers themselves."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.plan import restoration
from acme_manager.agent.setup.web_servers import apache, caddy, change, haproxy, nginx
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, WebServerConfigChange, WebServerRefused
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import list_arguments
from acme_manager.common.installation.host_commands import find_executable
from tests.support.program import NotInstalled
from tests.support.self_signed import write_certificate
from tests.unit.agent.setup.web_server_changes import MODULES, accepts, applied, pem, plan


@pytest.mark.exhaustive
def test_haproxy_adds_tls_beside_port_80_and_later_replaces_the_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = tmp_path / "haproxy.cfg"
    monkeypatch.setattr(haproxy, "CONFIG", config)
    config.write_text(
        "defaults\n  mode http\n  timeout connect 5s\n  timeout client 5s\n  timeout server 5s\n"
        "frontend web\n  bind *:80\n  default_backend a\nbackend a\n  server a 127.0.0.1:1\n"
    )
    (old, _), (new, _) = pem(tmp_path, "www.example.com"), pem(tmp_path, "other.example.com")
    first = plan(haproxy, ["www.example.com"], [str(old)])
    assert first.check == "127.0.0.1:443"
    assert f"+  bind *:443 ssl crt {old}" in applied(first)
    accepts("haproxy", "-c", "-f", str(config))
    assert not plan(haproxy, ["www.example.com"], [str(old)]).edits
    assert f"+  bind *:443 ssl crt {old} crt {new}" in applied(plan(haproxy, ["other.example.com"], [str(new)]))
    assert f"+  bind *:443 ssl crt {new}.2 crt {new}" in applied(plan(haproxy, ["www.example.com"], [f"{new}.2"]))
    (tmp_path / "both").mkdir()
    for certificate in (old, new):
        certificate.rename(tmp_path / "both" / certificate.name)
    config.write_text(f"frontend web\n  bind *:443 ssl crt {tmp_path}/both\n")
    # The first certificate with a name is served, and the folder's first certificate remains the default.
    assert f"+  bind *:443 ssl crt {tmp_path}/both/{new.name} crt {new}.2 crt {tmp_path}/both" in applied(
        plan(haproxy, ["www.example.com"], [f"{new}.2"])
    )
    listed = tmp_path / "crt-list.txt"
    listed.write_text(f"# ours\n{tmp_path}/both/{old.name} www.example.com\n")
    config.write_text(f"frontend web\n  bind *:443 ssl crt-list {listed}\n")
    assert not plan(haproxy, ["www.example.com"], [f"{tmp_path}/both/{old.name}"]).edits
    assert f"+{new} www.example.com" in applied(plan(haproxy, ["www.example.com"], [str(new)]))
    assert f"{listed} crt {new}" in applied(plan(haproxy, ["www.example.com", "added.test"], [str(new)]))
    config.write_text('crt-store web\n  load crt a.pem\nfrontend web\n  bind :443 ssl crt "@web/a.pem"\n')
    with pytest.raises(WebServerRefused, match="crt-store"):
        plan(haproxy, ["www.example.com"], [str(old)])
    frontend = "frontend {0}\n  bind {1}\n  use_backend {0} if {{ hdr(host) {0}.test }}\n"
    config.write_text(frontend.format("a", f":443 ssl crt {tmp_path}/both") + frontend.format("b", ":80"))
    assert list(plan(haproxy, ["a.test", "b.test"], [str(new)]).left_out) == ["b.test"]
    config.write_text("backend a\n  server a 127.0.0.1:1\n")
    with pytest.raises(WebServerRefused, match="no `bind`"):
        plan(haproxy, ["www.example.com"], [str(old)])


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("lines", "new_name", "affected_name"),
    [
        (["{www}", "{admin} {options} admin.example.com"], "admin.example.com", None),
        (["{www}", "{admin} {options} admin.example.com b.test"], "admin.example.com", "admin.example.com"),
        (["{www}", "{admin}{options}"], "admin.example.com", "admin.example.com"),
        (["{www}", "{admin} {options} *.example.com"], "shop.example.com", "shop.example.com"),
        (["{admin} {options}", "{www}"], "shop.example.com", "shop.example.com"),
        (["{admin} {options}", "{www}"], "www.example.com", "names without a site"),
        (["{www}", "{admin} {options}"], "www.example.com", None),
        (["{www}", "{admin} {options}"], "shop.example.com", None),
        (["{www}", "{new} {options}"], "admin.example.com", None),
    ],
)
def test_haproxy_refuses_only_changes_that_bypass_the_options_of_a_list_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lines: list[str], new_name: str, affected_name: str | None
) -> None:
    config = tmp_path / "haproxy.cfg"
    monkeypatch.setattr(haproxy, "CONFIG", config)
    files = {label: pem(tmp_path, f"{label}.example.com")[0] for label in ("www", "admin")}
    new_file = tmp_path / "new.pem"
    list_file = tmp_path / "sites.list"
    list_file.write_text("\n".join(lines).format(**files, new=new_file, options="[verify required ca-file /ca.pem]"))
    config.write_text(f"frontend web\n  bind *:443 ssl crt-list {list_file}\n")
    if affected_name:
        with pytest.raises(WebServerRefused, match=rf"{affected_name} would lose the options \[verify required"):
            plan(haproxy, [new_name], [str(new_file)])
    else:
        outcomes = plan(haproxy, [new_name], [str(new_file)]).outcomes
        assert any(outcome.name == new_name and outcome.gets_file(new_file) for outcome in outcomes)


def predict_undo_rejections(module, setup: WebServerConfigChange) -> list[str]:
    """Apply a setup, and return the names that its undo warns about."""
    applied(setup)
    edits = [ConfigFileEdit(path=edit.path, before=edit.after, after=edit.before) for edit in setup.edits]
    facts = HostFacts(AgentInstallation(edits[0].path.parent))
    outcomes = facts.web_servers.predict_restoration(module.WEB_SERVER, edits).outcomes
    assert any(outcome.was_covered for outcome in outcomes)
    rejections = restoration._list_rejections(facts, outcomes, newly_covered_names=())
    return [rejection.split()[0] for rejection in rejections]


@pytest.mark.exhaustive
@pytest.mark.parametrize("option", ["", "strict-sni"])
@pytest.mark.parametrize("rule", ["", "use_backend www if { hdr(host) www.example.com }"])
def test_undo_warns_about_a_name_that_loses_its_haproxy_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, option: str, rule: str
) -> None:
    config = tmp_path / "haproxy.cfg"
    monkeypatch.setattr(haproxy, "CONFIG", config)
    other, _ = pem(tmp_path, "other.example.com")
    new, _ = pem(tmp_path, "www.example.com")
    config.write_text(f"frontend web\n  bind *:443 ssl crt {other} {option}\n  {rule}\n")
    assert predict_undo_rejections(haproxy, plan(haproxy, ["www.example.com"], [str(new)])) == ["www.example.com"]


def test_undo_to_an_automatic_certificate_of_caddy_has_no_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = tmp_path / "Caddyfile"
    monkeypatch.setattr(caddy, "CONFIG", config)
    config.write_text("www.example.com {\n\tfile_server\n}\n")
    files = list(map(str, pem(tmp_path, "www.example.com")))
    assert predict_undo_rejections(caddy, plan(caddy, ["www.example.com"], files)) == []


def test_caddy_serves_the_plain_site_under_the_name_and_an_own_site_gets_the_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = tmp_path / "Caddyfile"
    monkeypatch.setattr(caddy, "CONFIG", config)
    plain = (
        "# as installed\n\n:80 {\n\troot * /usr/share/caddy\n\n\thandle /a/* {\n\t\trespond a\n\t}\n\tfile_server\n}\n"
    )
    config.write_text(plain)
    files, others = (list(map(str, pem(tmp_path, name))) for name in ("www.example.com", "other"))
    applied(plan(caddy, ["www.example.com"], files))
    text = config.read_text()
    assert text.startswith(plain)
    assert text.count("file_server") == 2
    accepts("caddy", "validate", "--adapter", "caddyfile", "--config", str(config))
    assert not plan(caddy, ["www.example.com"], files).edits
    assert "-\ttls" in applied(plan(caddy, ["www.example.com"], others))
    accepts("caddy", "validate", "--adapter", "caddyfile", "--config", str(config))
    config.write_text("www.example.com {\n\tfile_server\n}\nshop.example.com {\n\tfile_server\n}\n")
    assert applied(plan(caddy, ["*.example.com"], files)).count("+\ttls") == 2
    config.write_text("www.example.com, example.com {\n\tfile_server\n}\n")
    assert "together with example.com" in plan(caddy, ["*.example.com"], files).left_out["www.example.com"]
    config.write_text("www.example.com {\n\ttls a b {\n\t\tclient_auth {\n\t\t}\n\t}\n}\n")
    assert "has options" in plan(caddy, ["www.example.com"], files).left_out["www.example.com"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("control_program", ["apachectl", "httpd"])
def test_apache_gets_a_tls_copy_of_the_site_and_later_new_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, control_program: str
) -> None:
    site, config = tmp_path / "site.conf", tmp_path / "apache2.conf"
    site.write_text(
        "# site\n<VirtualHost *:80>\n\tServerName www.example.com:80\n\tDocumentRoot /tmp\n</VirtualHost>\n"
    )
    modules = "".join(
        f"LoadModule {name}_module {MODULES.format(name)}\n"
        for name in ("mpm_event", "authz_core", "socache_shmcb", "ssl")
    )
    config.write_text(f"{modules}ServerName a\nPidFile {tmp_path}/pid\nErrorLog /dev/null\nListen 80\nInclude {site}\n")
    program = find_executable("apache2")
    if program is None:
        raise NotInstalled("apache2")

    def run(command: list[str]) -> str:
        assert command[0] == control_program  # Red Hat's `apachectl` takes no arguments
        done = subprocess.run(
            [str(program), "-f", str(config), *command[1:]], capture_output=True, text=True, timeout=60, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    monkeypatch.setattr(apache, "run_host_command", run)
    monkeypatch.setattr(apache, "_RED_HAT_SERVER_ROOT", tmp_path if control_program == "httpd" else tmp_path / "absent")
    monkeypatch.setattr(apache, "_DEBIAN_SERVER_ROOT", tmp_path)
    before = site.read_text()
    files, others = (list(map(str, pem(tmp_path, name))) for name in ("www.example.com", "other"))
    write_certificate(Path(others[0]), "RSA", ["placeholder"])
    first = plan(apache, ["www.example.com"], files)
    assert (first.check, first.modules) == ("127.0.0.1:443", [])
    applied(first)
    assert site.read_text().startswith(before)
    assert f"\n\tServerName www.example.com\n\tSSLEngine on\n\tSSLCertificateFile {files[0]}\n" in site.read_text()
    run([control_program, "-t"])
    assert not plan(apache, ["www.example.com"], files).edits
    applied(plan(apache, ["www.example.com"], others))
    run([control_program, "-t"])
    assert files[0] not in site.read_text()
    site.write_text(site.read_text().replace("*:443>", "[::1]:8443 *:8443>"))  # behind another program
    assert plan(apache, ["www.example.com"], files).check == "127.0.0.1:8443"
    site.write_text(site.read_text() + "<VirtualHost 127.0.0.9:80>\n</VirtualHost>\n")
    applied(plan(apache, ["*.a.test"], files))
    run([control_program, "-t"])
    assert "    ServerName wildcard.a.test\n    ServerAlias *.a.test\n" in site.read_text()
    assert not plan(apache, ["*.a.test"], files).edits
    site.write_text(
        site.read_text()
        + "".join(
            f"<VirtualHost 127.0.0.{number}:443>\n\tServerName shop.a.test\n\tSSLEngine on\n</VirtualHost>\n"
            for number in (1, 2)
        )
    )
    assert applied(plan(apache, ["*.a.test"], files)).count(f"+\tSSLCertificateFile {files[0]}") == 2
    assert "together with *.a.test" in plan(apache, ["wildcard.a.test"], others).left_out["wildcard.a.test"]
    site.write_text("<VirtualHost *:80>\n\tServerName a.test\n\tRewriteRule ^ https://a.test\n</VirtualHost>\n")
    config.write_text(config.read_text() + f"LoadModule rewrite_module {MODULES.format('rewrite')}\n")
    assert "redirects to HTTPS" in plan(apache, ["a.test"], files).left_out["a.test"]
    site.write_text(site.read_text().replace("RewriteRule ^", "RewriteRule ^/docs"))
    assert "+<VirtualHost *:443>" in applied(plan(apache, ["a.test"], files))
    # The default site inherits the server's name, and would hide a copy.
    default = f"<VirtualHost _default_:443>\nSSLEngine on\nSSLCertificateFile {others[0]}\n</VirtualHost>\n"
    site.write_text(f"{default}<VirtualHost *:80>\nServerName a\n</VirtualHost>\n")
    applied(plan(apache, ["a"], files))
    assert (site.read_text().count(":443"), others[0] in site.read_text()) == (1, False)


@pytest.mark.parametrize("name", ["httpd-prefork", "httpd-worker", "httpd-event"])
def test_apache_is_found_under_the_process_names_of_suse(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(change, "_read_process_name", lambda process: name)
    assert apache.WEB_SERVER.is_running
    assert not nginx.WEB_SERVER.is_running


def test_apache_on_suse_has_the_modules_and_includes_of_its_sysconfig_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(apache, "_RED_HAT_SERVER_ROOT", tmp_path / "absent")
    monkeypatch.setattr(apache, "_DEBIAN_SERVER_ROOT", tmp_path)
    (tmp_path / "sysconfig.d").mkdir()
    texts = {
        "httpd.conf": "<IfDefine !SYSCONFIG>\nServerName default.test\n</IfDefine>\n",
        "sysconfig.d/loadmodule.conf": "LoadModule rewrite_module mod_rewrite.so\n",
        "sysconfig.d/global.conf": "ServerName host.test\n",
        "sysconfig.d/include.conf": f"Include {tmp_path}/local.conf\n",
        "local.conf": "<IfModule mod_rewrite.c>\nRewriteEngine on\n</IfModule>\n",
    }
    for name, text in texts.items():
        (tmp_path / name).write_text(text)
    directives, _ = apache.read_configuration(ConfigFiles())
    assert list(list_arguments(directives, "servername")) == ["host.test"]
    assert list(list_arguments(directives, "rewriteengine")) == ["on"]


@pytest.mark.parametrize(
    ("programs", "modules", "advice"),
    [
        ({"a2enmod", "a2enflag"}, ["ssl"], "`a2enmod ssl; a2enflag SSL; systemctl restart apache2`"),
        (
            {"a2enmod", "a2enflag"},
            ["proxy", "proxy_http", "rewrite"],
            "`a2enmod proxy; a2enmod proxy_http; systemctl restart apache2`",
        ),
        (set(), ["ssl"], "install mod_ssl"),
        (set(), ["proxy", "rewrite"], "the modules proxy: add their `LoadModule` lines"),
    ],
    ids=["suse-tls", "suse-route", "red-hat-tls", "red-hat-route"],
)
def test_only_debians_a2enmod_enables_missing_modules(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, programs: set[str], modules: list[str], advice: str
) -> None:
    monkeypatch.setattr(apache, "_RED_HAT_SERVER_ROOT", tmp_path)
    monkeypatch.setattr(apache, "run_host_command", lambda command: "Loaded Modules:\n rewrite_module (shared)\n")
    monkeypatch.setattr(apache, "find_executable", lambda name: name if name in programs else None)
    assert apache.list_modules_to_enable(["rewrite"]) == []
    with pytest.raises(WebServerRefused, match=advice):
        apache.list_modules_to_enable(modules)


def test_modules_that_a2enmod_has_enabled_need_no_query(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commands = []
    monkeypatch.setattr(apache, "_RED_HAT_SERVER_ROOT", tmp_path)
    monkeypatch.setattr(apache, "run_host_command", lambda command: commands.append(command) or "ssl_module")
    monkeypatch.setattr(apache, "find_executable", lambda name: name if name == "a2enmod" else None)
    (tmp_path / "mods-enabled").mkdir()
    (tmp_path / "mods-enabled/ssl.load").touch()
    assert apache.list_modules_to_enable(["ssl"]) == []
    assert not commands
    assert apache.list_modules_to_enable(["ssl", "rewrite"]) == ["rewrite"]


@pytest.mark.parametrize("service", ["apache2", "httpd"])
def test_a_service_is_reloaded_by_the_name_that_the_system_has_for_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, service: str
) -> None:
    monkeypatch.setattr(change, "SYSTEMD_RUNTIME_DIR", tmp_path)
    monkeypatch.setattr(change, "_SYSTEMD_UNIT_DIR", tmp_path)
    (tmp_path / f"{service}.service").touch()
    assert apache.WEB_SERVER.build_reload_command() == ["systemctl", "reload", service]
    monkeypatch.setattr(apache, "_RED_HAT_SERVER_ROOT", tmp_path)
    (tmp_path / "httpd.conf").touch()
    ran = list[str]()
    monkeypatch.setattr(change, "run_host_command", lambda command: ran.append(" ".join(command)))
    # Also to undo a set-up after which it does not start.
    apache.WEB_SERVER.test_and_reload()
    assert ran[-1] == f"systemctl try-reload-or-restart {service}"


@pytest.mark.skipif(os.geteuid() != 0, reason="nginx tries the ports 80 and 443")
def test_nginx_accepts_sites_beside_one_with_options_of_its_own_for_the_port(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (files, others, third) = (list(map(str, pem(tmp_path, name))) for name in ("www.a.test", "shop.a.test", "b.test"))
    site, config = tmp_path / "site.conf", tmp_path / "nginx.conf"
    site.write_text(
        "server { listen 80 default_server; root /tmp; location / { return 204; } }\n"
        f"server {{ listen 443 ssl backlog=64; server_name b.test; ssl_certificate {third[0]};\n"
        f"ssl_certificate_key {third[1]}; }}\n"
    )
    config.write_text(f"pid {tmp_path}/pid;\nerror_log /dev/null;\nevents {{}}\nhttp {{\ninclude {site};\n}}\n")
    program = ("nginx", "-p", str(tmp_path), "-c", str(config), "-e", "/dev/null")
    monkeypatch.setattr(nginx, "_locate_configuration", lambda: (tmp_path, config))
    accepts(*program, "-t")
    for names, paths in ((["www.a.test"], files), (["shop.a.test"], others)):
        applied(plan(nginx, names, paths))
        accepts(*program, "-t")
    assert site.read_text().count("ssl_certificate ") == 3
