"""`init` without a CA or a DNS server: its prompts, the files it writes, and the settings it preserves."""

from __future__ import annotations

import base64
import hashlib
import json
import os
import re
import sys
from collections.abc import Callable
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from unittest.mock import patch

import pytest
import yaml

from acme_manager.common.cli.prompts import is_secret_variable
from acme_manager.common.config import dotenv
from acme_manager.common.config.dns_provider_forms import DNS_PROVIDER_FORMS
from acme_manager.common.installation.files import ServerInstallationPaths
from acme_manager.domain.cluster.server_identity import ServerIdentity
from acme_manager.server.cli import main as server
from acme_manager.server.cli.installation import init
from acme_manager.server.cli.installation.init import ServerConfigWriter
from tests.fakes.dns import MemoryLookup
from tests.unit.server.services.harness import fake_http01_probe

VAULT = ("--storage=https://vault.example:8200", "--check=false")
Run = Callable[..., tuple[int, str]]


@pytest.fixture(name="run")
def fixture_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Runs the command in a folder of its own. With answers, there is a terminal."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("VAULT_ROLE_ID", "role")
    monkeypatch.setenv("VAULT_SECRET_ID", "it's secret")

    def run(*words: str, answers: tuple[str, ...] = ()) -> tuple[int, str]:
        left = list(answers)
        for function in ("builtins.input", "acme_manager.common.cli.prompts.getpass"):
            monkeypatch.setattr(function, lambda _prompt: left.pop(0))
        monkeypatch.setattr("sys.stdin.isatty", lambda: bool(answers), raising=False)
        code = init.main([f"--config-path={tmp_path}/config.yml", *words])
        assert left == []
        output = capsys.readouterr()
        return code, output.out + output.err

    return run


def content() -> dict[str, dict[str, dict[str, str]]]:
    return yaml.safe_load(Path("config.yml").read_text())


def initial_entries():
    return json.loads(Path("initial-issuers.json").read_text())


def test_unattended_failure_announces_no_files(run: Run) -> None:
    code, output = run(*VAULT)
    assert code == 1
    assert "This command creates" not in output


def test_the_flags_and_the_environment_can_answer_everything(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RFC2136_NAMESERVER", "192.0.2.1")
    monkeypatch.setenv("RFC2136_TSIG_KEY", "me")
    monkeypatch.setenv("HTTPS_PROXY", "http://proxy.example:3128")
    Path("secrets").write_text("RFC2136_TSIG_SECRET='c2VjcmV0'\nEAB_HMAC=abcd\n")
    flags = ("--contact=me@example.com", "--ca=zerossl", "--eab-kid=12", "--challenge=rfc2136", "--variables=secrets")
    code, output = run(*flags, *VAULT)
    assert code == 0, output
    written = content()
    assert written["common"]["admin_key_downloads"] is True
    assert written["common"]["admin_lan_endpoints"] is True
    assert written["issuer"]["zerossl"] == {
        "ca_dir_url": "https://acme.zerossl.com/v2/DV90",
        "eab": True,
        "kid": "12",
        "hmac": "abcd",
        "contact": "me@example.com",
        "dns_challenge": "rfc2136",
    }
    assert written["storage"]["vault"]["secret_id"] == "it's secret"
    assert dotenv.read_dotenv(Path(".env")) == {
        "HTTPS_PROXY": "http://proxy.example:3128",
        "RFC2136_NAMESERVER": "192.0.2.1",
        "RFC2136_TSIG_KEY": "me",
        "RFC2136_TSIG_SECRET": "c2VjcmV0",
    }
    key = re.search(r"shown only now:\n\n +(\S{43})\n", output)
    assert key
    (first,) = written["common"]["api_keys"]
    assert (first["hash"], "@" in first["purpose"]) == (hashlib.sha256(key[1].encode()).hexdigest(), True)
    assert {path.stat().st_mode & 0o777 for path in (Path("config.yml"), Path(".env"))} == {0o600}
    Path("secrets").write_text("EAB_HMAC=efgh\n")
    assert run("--eab-kid=13", "--variables=secrets", "--check=false")[0] == 0
    assert [content()["issuer"]["zerossl"][field] for field in ("kid", "hmac")] == ["13", "efgh"]
    assert "--eab-kid: is missing" in run("--issuer=zerossl", "--ca=google", "--check=false")[1]  # which has others


def test_prompt_is_repeated_until_the_answer_is_valid(run: Run) -> None:
    code, output = run(
        *VAULT,
        answers=(
            "me",
            "me@example.com",
            "letsencrytp",
            "",
            "clouflare",
            "cloudflare",
            "",
            "token",
            "not/a/zone",
            "example.com",
            "none",
        ),
    )
    assert code == 0, output
    assert "did you mean 'letsencrypt'?" in output
    assert "did you mean 'cloudflare'?" in output
    assert initial_entries()["issuers"]["letsencrypt"]["dns_challenge"] == "auto"
    assert initial_entries()["dns_credentials"]["cloudflare-dns"]["fields"] == {"CLOUDFLARE_DNS_API_TOKEN": "token"}
    assert Path("initial-issuers.json").stat().st_mode & 0o777 == 0o600
    assert "issuer" not in content()
    assert not Path(".env").exists()


def test_secret_fields_of_forms_are_not_echoed() -> None:
    fields = [field for form in DNS_PROVIDER_FORMS.values() for field in form.fields]
    assert all(is_secret_variable(field.name) for field in fields if field.secret and not field.multiline)


def test_interrupted_run_leaves_no_installation_and_no_stale_answers(run: Run) -> None:
    with patch.object(init, "write_config_file_atomically", side_effect=KeyboardInterrupt):
        assert run(*VAULT, answers=("me@example.com", "", ""))[0] != 0
    assert not Path("config.yml").exists()
    assert run(*VAULT, "--contact=me@example.com", "--ca=letsencrypt", "--challenge=http-01", answers=())[0] == 0
    assert list(content()["issuer"]) == ["letsencrypt"]
    assert not Path("initial-issuers.json").exists()


def test_second_run_keeps_the_answers_and_references_to_them(run: Run) -> None:
    run("--check=false", answers=("me@example.com", "", "", "", ""))
    assert "To finish the setup, start the server" in run()[1]
    assert "acme-manager issuer update" in run("--challenge=ovh")[1]
    Path("config.yml").write_text(Path("config.yml").read_text().replace("\ntls:", "\ntls:\n  issuer: letsencrypt"))
    assert "names the stored issuer" in run("--private-ca")[1]
    assert "issuer" not in content()
    assert initial_entries()["default_issuer"] == "letsencrypt"


def test_variables_without_a_form_field_keep_the_provider_in_files(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RFC2136_NAMESERVER", "127.0.0.1")
    monkeypatch.setenv("RFC2136_TTL", "30")
    _, output = run(*VAULT, answers=("me@example.com", "", "rfc2136", ""))
    assert f"To change the credentials, edit {Path('.env').absolute()}" in output
    assert content()["issuer"]["letsencrypt"]["dns_challenge"] == "rfc2136"


def test_user_selects_which_provider_variables_to_set(run: Run) -> None:
    answers = ("me@example.com", "", "azuredns", "AZURE_TENANT", "AZURE_TENANT_ID AZURE_CLIENT_SECRET", "t", "c", "")
    code, output = run(*VAULT, "--secret-files", answers=answers)
    assert code == 0, output
    assert "did you mean 'AZURE_TENANT_ID'?" in output
    assert dotenv.read_dotenv(Path(".env")) == {"AZURE_TENANT_ID": "t", "AZURE_CLIENT_SECRET": "c"}


def test_without_a_terminal_a_missing_answer_is_named(run: Run) -> None:
    code, output = run(*VAULT)
    assert code == 1
    assert "--contact: is missing" in output
    code, output = run(*VAULT, "--contact=me@example.com", "--challenge=pdns")
    assert code == 1
    assert "PDNS_API_URL: is not set" in output
    assert not Path("config.yml").exists()


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("flag", "words"),
    [
        (
            "--ca=letsencrpyt",
            "--ca: must be letsencrypt, letsencrypt-staging, zerossl, google, sslcom, actalis, or a URL",
        ),
        ("--ca=ftp://ca.example", "--ca: must be an https URL"),
        ("--issuer=our ca", "--issuer: must not contain spaces or slashes"),
        ("--contact=me", "--contact: must be an email address"),
        ("--challenge=clouflare", "did you mean 'cloudflare'?"),
        ("--server-domain=-our server-", "--server-domain: must be domains and IP addresses"),
        ("--ca-bundle=nowhere", "(--ca-bundle=nowhere)"),
    ],
)
def test_a_wrong_flag_gets_the_same_sentence_on_a_new_and_on_a_configured_server(
    run: Run, flag: str, words: str
) -> None:
    code, on_new = run(*VAULT, "--contact=me@example.com", flag)
    assert (code, words in on_new, Path("config.yml").exists()) == (1, True, False), on_new
    assert run(*VAULT, "--contact=me@example.com")[0] == 0
    before = Path("config.yml").read_text()
    code, output = run("--check=false", "--contact=you@example.com", flag)
    assert (code, output.strip()) == (1, on_new.strip().splitlines()[-1])
    assert Path("config.yml").read_text() == before


def test_ca_error_suggests_a_flag_while_no_config_exists(run: Run) -> None:
    with ThreadingHTTPServer(("127.0.0.1", 0), SimpleHTTPRequestHandler) as server:
        Thread(target=server.serve_forever).start()
        try:
            address = f"http://127.0.0.1:{server.server_port}/directory"
            code, output = run(VAULT[0], "--contact=me@example.com", f"--ca={address}")
        finally:
            server.shutdown()
    assert code == 1
    assert f"no ACME response from {address}: HTTP 404" in output
    assert "check that the CA serves an ACME directory there, or correct --ca\n" in output


@pytest.mark.exhaustive
def test_second_run_changes_only_the_given_settings_and_no_secret(run: Run) -> None:
    assert run(*VAULT, "--contact=me@example.com")[0] == 0
    text = Path("config.yml").read_text().replace("contact:", "contact:  # of us all\n     ")
    Path("config.yml").write_text(text)
    Path("config.yml").chmod(0o640)
    Path(".env").write_text("CLOUDFLARE_DNS_API_TOKEN=old")

    code, output = run()
    assert (code, Path("config.yml").read_text()) == (0, text)
    assert "was not changed" in output
    assert "acme-manager-server api-key" in output

    assert run("--contact=you@example.com", "--check=false")[0] == 0
    changed = text.replace("me@example.com", "you@example.com")
    assert Path("config.yml").read_text() == changed.replace("purpose: you@", "purpose: me@")
    assert Path("config.yml").stat().st_mode & 0o777 == 0o640

    assert run("--challenge=cloudflare", "--check=false")[0] == 0
    assert content()["issuer"]["letsencrypt"]["http_challenge"] == ""
    assert Path(".env").read_text() == "CLOUDFLARE_DNS_API_TOKEN=old"

    assert run("--ca=letsencrypt-staging", "--check=false")[0] == 0
    assert list(content()["issuer"]) == ["letsencrypt", "letsencrypt-staging"]
    second = content()["issuer"]["letsencrypt-staging"]
    assert (second["contact"], second["dns_challenge"]) == ("you@example.com", "cloudflare")
    assert "http_challenge" not in second
    code, output = run("--contact=x@example.com", "--check=false")
    assert (code, output) == (
        1,
        "--issuer: is missing: name the issuer to change, one of: letsencrypt, letsencrypt-staging\n",
    )
    assert run("--storage=embedded")[0] == 1


def test_changing_the_ca_of_an_issuer_explains_the_effect_on_certificates(run: Run) -> None:
    issuer = ("--issuer=public", "--check=false")
    run(*VAULT, "--contact=me@example.com", "--ca=letsencrypt-staging", *issuer)
    assert "until they are renewed" not in run("--ca=letsencrypt-staging", *issuer)[1]
    code, output = run("--ca=letsencrypt", *issuer)
    assert code == 0, output
    assert "certificates of the issuer public stay with the previous CA until they are renewed." in output
    assert content()["issuer"]["public"]["ca_dir_url"] == "https://acme-v02.api.letsencrypt.org/directory"


@pytest.mark.skipif(os.geteuid() != 0, reason="gives files to another group")
def test_the_group_of_the_folder_may_read_the_files(run: Run, tmp_path: Path) -> None:
    os.chown(tmp_path, 0, 4321)
    assert run(*VAULT, "--contact=me@example.com")[0] == 0
    status = Path("config.yml").stat()
    assert (status.st_gid, status.st_mode & 0o777) == (4321, 0o640)


def test_new_server_always_uses_tls(run: Run) -> None:
    code, output = run(*VAULT, "--contact=me@example.com")
    assert code == 0, output
    secret = base64.b64decode(content()["tls"]["secret"])  # type: ignore[arg-type]
    assert ServerIdentity(secret).pin in output
    assert re.search(r"^Then open https://[\d.]+:8989 in a browser", output, re.MULTILINE)
    assert "names" not in content()["tls"]


def test_next_steps_in_a_container_do_not_name_its_address(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACME_MANAGER_CONTAINER", "1")
    code, output = run(*VAULT, "--contact=me@example.com")
    assert code == 0, output
    assert "https://localhost:8989" in output
    assert "docker cp" in output
    assert "invite" not in output


def test_read_only_configuration_in_a_pod_points_to_the_values(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setattr("os.access", lambda *_: False)
    code, output = run("--server-domain=acme.example.com")
    assert code == 1
    assert "Change the Helm values or the Secret" in output


def test_serve_creates_the_configuration_only_once(run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("sys.orig_argv", ["python3", "-I", "acme-manager-server", "init", "--serve"])
    monkeypatch.setattr("sys.argv", ["acme-manager-server", "init", "--serve"])
    monkeypatch.setattr("os.execv", lambda _program, words: sys.exit(" ".join(words)))
    assert run("--serve", *VAULT)[0] == 1  # --contact is missing
    server = f"python3 -I acme-manager-server --config-path={tmp_path}/config.yml --env-config-path={tmp_path}/.env"
    for contact in ("first@example.com", "second@example.com"):
        with pytest.raises(SystemExit) as started:
            run("--serve", *VAULT, f"--contact={contact}")
        assert started.value.code == server
        assert content()["issuer"]["letsencrypt"]["contact"] == "first@example.com"


def test_server_gets_a_certificate_for_its_name(run: Run) -> None:
    code, output = run(*VAULT, "--no-issuer", answers=("-our server-", "https://ACME.example.com/ui"))
    assert code == 0, output
    assert "must be domains and IP addresses" in output
    assert content()["tls"]["names"] == ["acme.example.com"]
    assert "Then open https://acme.example.com:8989" in output


def test_with_http01_the_server_is_named_after_the_first_host(run: Run) -> None:
    code, output = run(*VAULT, answers=("me@example.com", "", ""))
    assert (code, "names" in content()["tls"]) == (0, False), output
    assert output.index("Add a host") < output.index("once you have added the host") < output.index("--server-domain")


def test_tls_can_be_switched_on_later_without_locking_anybody_out(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    assert run(*VAULT, "--contact=me@example.com")[0] == 0
    text = Path("config.yml").read_text().replace("common:", "common:\n  ring_members: [192.0.2.8]")
    Path("config.yml").write_text(text[: text.index("tls:")])
    monkeypatch.setattr(init, "is_node_serving_tls", lambda host: host == "192.0.2.8")  # all nodes need the same key
    assert "other nodes already use TLS" in run("--tls", "--check=false")[1]
    monkeypatch.setattr(init, "is_node_serving_tls", lambda _host: False)
    code, output = run("--tls", "--check=false")
    assert code == 0, output
    assert "The Overview page in the web UI lists the clients that used plain HTTP" in output
    first = content()["tls"]
    assert first["allow_plain_http"] is True
    assert run("--server-domain=a.example.com,b.example.com", "--check=false")[0] == 0
    assert content()["tls"] == {**first, "names": ["a.example.com", "b.example.com"]}
    assert "Nothing had to be changed" in run("--tls", "--check=false")[1]


def test_server_name_is_checked_for_reachability_before_the_next_steps(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    records = {f"{name}.example.com A": ["192.0.2.1"] for name in ("acme", "elsewhere")}
    monkeypatch.setattr(init, "DnsLookup", lambda _config: MemoryLookup(records))
    monkeypatch.setattr(init, "check_http01_reachability", fake_http01_probe)
    assert run(*VAULT, "--contact=me@example.com")[0] == 0
    text = Path("config.yml").read_text().replace("common:", "common:\n  ring_members: [192.0.2.8, 127.0.0.1]")
    Path("config.yml").write_text(text)
    for name, words in {
        "elsewhere": "it leads to another one. Nothing was changed: give that web server a site for the name",
        "missing": "the name has neither an A nor an AAAA record",
    }.items():
        code, output = run(f"--server-domain={name}.example.com", "--contact=you@example.com")
        assert (code, words in output, Path("config.yml").read_text()) == (1, True, text), output

    monkeypatch.setattr(ServerConfigWriter, "verify_installation", lambda *_: True)
    code, output = run("--server-domain=acme.example.com")
    assert code == 0, output
    assert "the CA connects to 192.0.2.1 on port 80; 192.0.2.1 leads to this server" in output
    assert "orders a certificate for acme.example.com" in output
    assert f"Copy the changes in {Path('config.yml').absolute()} (tls) to the other nodes: 192.0.2.8." in output
    assert "orders a certificate" not in run("--server-domain=acme.example.com")[1]


def test_tsig_algorithm_defaults_to_that_of_bind(run: Run) -> None:
    answers = ("me@example.com", "", "rfc2136", "192.0.2.1", "me", "c2VjcmV0", "", "", "")
    code, output = run(*VAULT, "--secret-files", answers=answers)
    assert code == 0, output
    assert dotenv.read_dotenv(Path(".env"))["RFC2136_TSIG_ALGORITHM"] == "hmac-sha256"


def test_a_second_run_adds_the_variables_that_are_missing(run: Run) -> None:
    Path("secrets").write_text("RFC2136_TSIG_ALGORITHM=hmac-sha512\nRFC2136_TSIG_KEY=other\nUNKNOWN=x")
    Path(".env").write_text("RFC2136_NAMESERVER=192.0.2.1\nRFC2136_TSIG_KEY=me\nRFC2136_TSIG_SECRET=c2VjcmV0\n")
    assert run(*VAULT, "--contact=me@example.com", "--challenge=rfc2136")[0] == 0
    code, output = run("--variables=secrets", "--check=false")
    assert code == 0, output
    assert "were not changed: RFC2136_TSIG_KEY\n" in output
    assert dotenv.read_dotenv(Path(".env")) == {
        "RFC2136_NAMESERVER": "192.0.2.1",
        "RFC2136_TSIG_KEY": "me",
        "RFC2136_TSIG_SECRET": "c2VjcmV0",
        "RFC2136_TSIG_ALGORITHM": "hmac-sha512",
    }


def test_new_api_key_is_created_when_none_is_left(run: Run) -> None:
    run("--contact=me@example.com", *VAULT)
    text = Path("config.yml").read_text()
    for words in ((), ("--contact=me@example.com", "--check=false")):
        Path("config.yml").write_text(re.sub("(?m)^  api_keys:.*\n", "", text))
        code, output = run(*words, *(() if words else ("--check=false",)))
        key = re.search(r"shown only now:\n\n +(\S{43})\n", output)
        assert (code, bool(key), "Nothing had to be changed" in output) == (0, True, False)
        assert key
        assert content()["common"]["api_keys"] == [
            {"hash": hashlib.sha256(key[1].encode()).hexdigest(), "purpose": "me@example.com"}
        ]


def test_first_api_key_can_be_written_to_a_private_file(run: Run) -> None:
    code, output = run("--contact=me@example.com", "--api-key-file=key", *VAULT)
    key = Path("key").read_text().strip()
    assert (code, key in output, Path("key").stat().st_mode & 0o777) == (0, False, 0o600)
    assert content()["common"]["api_keys"][0]["hash"] == hashlib.sha256(key.encode()).hexdigest()


def test_service_is_started_and_the_login_url_is_printed(
    run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    started = list[list[str]]()
    monkeypatch.setattr(init, "run_host_command", started.append)
    monkeypatch.setattr(ServerInstallationPaths, "has_systemd_service", True)
    answers = ("me@example.com", "", "", "", "", "maybe", "")
    code, output = run("--check=false", answers=answers)
    assert code == 0, output
    assert started == [["systemctl", "enable", "--now", "acme-manager"]]
    assert re.search(r"^The server is running. Open https://[\d.]+:8989 in a browser", output, re.MULTILINE)
    assert f"cat {tmp_path}/storage.secret" in output
    Path("config.yml").unlink()
    _, output = run("--contact=me@example.com", "--check=false")  # in cloud-init
    assert len(started) == 1
    assert "Next, start the server" in output


def test_a_private_ca_takes_one_answer_or_one_command_later(run: Run) -> None:
    assert (
        run(
            "--check=false",
            "--contact=me@example.com",
            "--ca=letsencrypt",
            "--challenge=http-01",
            answers=("", "yes"),
        )[0]
        == 0
    )
    prompted_config, text = content(), Path("config.yml").read_text()
    assert prompted_config["issuer"].keys() == {"letsencrypt", "private-server", "private-client"}
    Path("config.yml").write_text(text[: text.index("  private-server:")] + text[text.index("\nstorage:") :])
    code, output = run("--private-ca")
    assert code == 0
    assert "The private CA is restricted: add private-server or private-client" in output
    assert content() == prompted_config
    assert run("--private-ca")[1] == "Nothing had to be changed.\n"


def test_private_ca_adds_no_issuer_for_a_role_that_has_one(run):
    run("--contact=me@example.com", "--check=false", "--private-ca")
    config_file = Path("config.yml")
    config_file.write_text(config_file.read_text().replace("private-client", "house-clients"))
    code, output = run("--private-ca")
    assert code == 0
    assert "already has an issuer for clients, named house-clients" in output
    roles = {name: issuer.get("role") for name, issuer in content()["issuer"].items()}
    assert roles == {"letsencrypt": None, "private-server": "servers", "house-clients": "clients"}


def test_private_ca_in_external_vault_must_be_created_manually(run: Run) -> None:
    run(*VAULT, "--contact=me@example.com")
    code, output = run("--private-ca")
    assert code == 1
    assert "certificates/own-ca.md" in output


def test_answering_none_for_the_ca_creates_only_a_private_ca(run):
    code, output = run("--check=false", answers=("me@example.com", "None", "", ""))
    assert code == 0, output
    assert list(initial_entries()["issuers"]) == ["private-server", "private-client"]


def test_installation_without_an_issuer_can_be_changed_later(run: Run) -> None:
    code, output = run("--no-issuer", "--ca=letsencrypt", *VAULT)
    assert code != 0
    assert "remove these flags" in output
    code, output = run("--no-issuer", *VAULT)
    assert code == 0, output
    assert "issuer" not in content()
    assert run("--server-domain=acme.example.com", "--check=false")[0] == 0
    assert "name the CA to add" in run("--challenge=http-01", "--check=false")[1]
    assert run("--ca=letsencrypt", "--contact=me@example.com", "--challenge=http-01", "--check=false")[0] == 0
    assert list(content()["issuer"]) == ["letsencrypt"]


def test_written_configuration_passes_the_configuration_check(run):
    code, _ = run("--no-issuer", *VAULT)
    assert code == 0
    assert "secret" in content()["tls"]
    assert server.main(["--config-check", "--config-path=config.yml"]) == 0
