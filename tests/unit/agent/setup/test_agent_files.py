from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.common.util.files import read_text_file
from acme_manager.domain.hosts.service_snippets import CADDY, HAPROXY, NGINX

PROXY, SECRET = "http://proxy.test:3128", "http://user:secret@proxy.test:3128"


@pytest.mark.parametrize(
    ("environ", "written", "mode"),
    [
        ({}, "", 0o644),
        ({"HTTPS_PROXY": PROXY, "NO_PROXY": "localhost"}, f"HTTPS_PROXY={PROXY}\nNO_PROXY=localhost\n", 0o644),
        ({"HTTPS_PROXY": SECRET}, f"HTTPS_PROXY={SECRET}\n", 0o600),
        ({"HTTPS_PROXY": PROXY, "no_proxy": "manager.test"}, "", 0o644),
    ],
)
def test_service_uses_the_connection_settings_of_the_setup(
    environ: dict[str, str], written: str, mode: int, tmp_path: Path
) -> None:
    places = AgentInstallation(tmp_path)
    places.defaults.parent.mkdir(parents=True)
    places.defaults.write_text("# mine\n")
    places.defaults.chmod(0o644)
    places.write_server_connection_settings("https://manager.test", "", "token", environ)
    text = read_text_file(places.defaults).replace("'", "").replace("\n\n", "\n")
    head = "# mine\nACME_MANAGER_URL=https://manager.test/api/v1\nFLAGS=\n"
    assert (text, places.defaults.stat().st_mode & 0o777) == (head + written, mode)


@pytest.mark.parametrize(
    ("common", "mode"),
    [
        ("{certificate_dir: /certs/, cmd_enabled: true}", "'0711'"),
        ("{certificate_dir: /certs/, cmd_enabled: true, certificate_dir_perm: '0750'}", "'0750'"),
    ],
)
def test_existing_agent_grants_folder_access_to_an_unprivileged_web_server(
    common: str, mode: str, tmp_path: Path
) -> None:
    places = AgentInstallation(tmp_path)
    places.config.parent.mkdir(parents=True)
    places.config.write_text(f"common: {common}\ncertificate: [{{domain: a.test, issuer: ca}}]\n")
    text = places.render_config_with_certificates([{"domain": "b.test", "issuer": "ca"}], CADDY.common)
    assert text == (
        f"common: {{certificate_dir: /certs/, cmd_enabled: true, certificate_dir_perm: {mode}}}\n"
        "certificate: [{domain: a.test, issuer: ca}, {domain: b.test, issuer: ca}]\n"
    )


@pytest.mark.parametrize("units", ["usr/lib/systemd/system", "etc/systemd/system"])
def test_agent_service_is_found_in_any_location(tmp_path: Path, units: str) -> None:
    (tmp_path / "run/systemd/system").mkdir(parents=True)
    assert not AgentInstallation(tmp_path).has_systemd_service
    (tmp_path / units).mkdir(parents=True)
    (tmp_path / units / "acme-manager-client.service").touch()
    assert AgentInstallation(tmp_path).has_systemd_service


@pytest.mark.exhaustive
@pytest.mark.parametrize("entry", [{"domain": "a.test", "issuer": "ca"}, {"install": "ca/a.test"}])
def test_existing_entry_is_extended_for_another_web_server_or_a_repeated_setup(
    tmp_path: Path, entry: dict[str, str]
) -> None:
    places = AgentInstallation(tmp_path)
    places.config.parent.mkdir(parents=True)
    install = {"install": "ca/a.test"}
    first = places.render_config_with_certificates([{**entry, **NGINX.more}], {})
    places.config.write_text(first)  # the first setup was interrupted, or only installed files
    reload = {"check": "127.0.0.1:443", "post_cmd_run": "systemctl reload nginx"}
    for more, formats in (NGINX.more, ["fullchain"]), (HAPROXY.more, ["fullchain", "combined"]):
        places.config.write_text(places.render_config_with_certificates([{**install, **more, **reload}], {}))
        written = yaml.safe_load(places.config.read_text())
        assert written["certificate"] == [{**entry, "formats": formats, **reload}]
        both = yaml.safe_load(
            places.render_config_with_certificates(
                [{**install, **more, "post_cmd_run": "systemctl reload haproxy"}], {}
            )
        )
        assert both == {**written, "common": {**written["common"], "reload": True}}


@pytest.mark.parametrize(
    ("flags", "entry", "is_pull_only"),
    [
        ("", "{install: www}", False),
        ("--client.pull-only", "{install: www}", True),
        ("", "{domain: a.test, issuer: ca}", True),
    ],
)
def test_mode_of_a_host_that_enrolls_again(tmp_path: Path, flags: str, entry: str, is_pull_only: bool) -> None:
    places = AgentInstallation(tmp_path)
    places.write_server_connection_settings("https://manager.test", "", "old", {})
    places.defaults.write_text(f"FLAGS={flags}\n")
    places.config.write_text(f"common: {{certificate_dir: /certs/}}\ncertificate: [{entry}]\n")
    places.write_server_connection_settings("https://manager.test", "", "new", {})
    assert places.has_pull_only_flag() == is_pull_only


def test_setup_keeps_flags_that_an_administrator_has_given_to_the_service(tmp_path: Path) -> None:
    places = AgentInstallation(tmp_path)
    places.defaults.parent.mkdir(parents=True)
    places.defaults.write_text('FLAGS="--log.level debug -client.tls-pinned-key=old --client.tls-key-file /old.key"\n')
    assert places.read_client_certificate_paths() == ("", "/old.key")
    places.write_server_connection_settings("https://manager.test", "", "token", {})
    places.write_client_certificate_flags("/new.crt", "/new.key")
    flags = "--log.level debug --client.tls-cert-file=/new.crt --client.tls-key-file=/new.key"
    assert f"FLAGS='{flags}'\n" in read_text_file(places.defaults)


@pytest.mark.parametrize("existing", ["", "certificate: [{install: a}]\n", "certificate:\n- install: a\n"])
def test_several_entries_are_added_at_once_and_merged_by_identity(tmp_path: Path, existing: str) -> None:
    places = AgentInstallation(tmp_path)
    places.config.parent.mkdir(parents=True)
    places.config.write_text(f"common:\n  certificate_dir: {tmp_path}\n  cmd_enabled: true\n{existing}")
    entries = [{"install": name, "post_cmd_run": "systemctl reload nginx"} for name in "abc"]
    second_server = {"install": "c", "post_cmd_run": "systemctl reload haproxy"}
    config = yaml.safe_load(places.render_config_with_certificates([*entries, second_server], {}))
    assert (config["certificate"], config["common"]["reload"]) == (entries, True)
