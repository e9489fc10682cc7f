"""The inventory of a host, and stopping its other ACME clients."""

from __future__ import annotations

import base64
import os
import re
import shutil
from pathlib import Path
from threading import Event

import msgspec
import pytest
from cryptography import x509

from acme_manager.agent.host import service_config
from acme_manager.agent.host.listeners import LocalServiceId, TcpListener
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory import host as inventory
from acme_manager.agent.setup.inventory import old_files, references, renewals, sites, survey
from acme_manager.agent.setup.inventory.model import Candidate, SkipReason
from acme_manager.agent.setup.web_servers import apache, nginx
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.verification.probe import TlsProbeResult
from acme_manager.domain.hosts.migration import CurrentCa
from tests.support.self_signed import write_certificate
from tests.unit.agent.certbot_files import CA, leaf, write
from tests.unit.agent.setup.nginx_site import use_nginx_site

LIVE = "ROOT/etc/letsencrypt/live/a.test"
RENEWAL = "etc/letsencrypt/renewal/a.test.conf"
STOPPED = "autorenew = False"
CERTBOT_TIMER = {"etc/systemd/system/timers.target.wants/certbot-renew.timer": "[Timer]\n"}
CERTBOT_SERVICE = "etc/systemd/system/certbot-renew.service"


class Host:
    """The files of a host with nginx. In their texts, ROOT stands for the host's root folder."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.places = AgentInstallation(root)

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            write(self.root, {name: text if "-----" in text else text.replace("ROOT", str(self.root))})
            (self.root / name).chmod(0o755)

    def add_lineage(self, *names: str, settings: str = "authenticator = nginx\n", suffix: str = "") -> str:
        lineage = names[0] + suffix
        archived = f"etc/letsencrypt/archive/{lineage}/fullchain1.pem"
        renewal = f"etc/letsencrypt/renewal/{lineage}.conf"
        self.write({archived: leaf(names=names) + CA, renewal: f"version = 2.1.0\n[renewalparams]\n{settings}"})
        return self.link(f"etc/letsencrypt/live/{lineage}/fullchain.pem", archived)

    def link(self, name: str, target: str) -> str:
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).symlink_to(self.root / target)
        return str(self.root / name)

    def add_site(self, names: str, file: str = "") -> None:
        listen = f"listen 443 ssl; ssl_certificate {file};" if file else "listen 80;"
        existing = (self.root / "etc/nginx/sites").read_text()
        self.write({"etc/nginx/sites": f"{existing}server {{ server_name {names}; {listen} }}\n"})

    def list_candidates(self) -> list[Candidate]:
        found = inventory.take_inventory(self.places)
        assert not found.problems
        return msgspec.json.decode(msgspec.json.encode(found.candidates), type=list[Candidate])

    def stop(self) -> str:
        facts = HostFacts(self.places)
        plan = facts.examine_stops(facts.client_certificates)
        lines = [*plan.describe(), *(stop.apply() for stop in plan.automatic_stops)]
        return "\n".join(lines).replace(str(self.root), "")

    def needs_port_80(self) -> bool:
        return any(old.is_renewed and old.needs_port_80 for old in HostFacts(self.places).client_certificates)

    def is_stopped(self) -> bool:
        return STOPPED in (self.root / RENEWAL).read_text()


@pytest.fixture(name="host")
def fixture_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    write(tmp_path, {"etc/nginx/sites": ""})
    use_nginx_site(monkeypatch, tmp_path / "etc/nginx/sites")
    monkeypatch.setattr(survey, "detect_web_servers", lambda: {"nginx": nginx.WEB_SERVER})
    monkeypatch.setattr(sites, "list_running_config_files", lambda _: [])
    monkeypatch.setattr(inventory, "read_trusted_roots", lambda _: [x509.load_pem_x509_certificate(CA.encode())])
    return Host(tmp_path)


@pytest.mark.exhaustive
def test_each_certificate_in_use_and_each_plain_site_is_one_candidate(host: Host) -> None:
    host.add_site("www.a.test", host.add_lineage("www.a.test", "a.test"))
    host.add_site("a.test", host.add_lineage("www.a.test", "a.test", suffix="-0001"))
    host.add_site("a.test www.a.test")
    host.add_site("plain.test www.plain.test localhost ~^x 10.0.0.1")
    host.add_lineage("unused.test")
    host.write({"etc/ssl/bought.crt": leaf(names=("bought.test",), days=199)})
    host.add_site("bought.test", "ROOT/etc/ssl/bought.crt")
    for name, file in {
        "own.test": host.root / "etc/ssl/own.pem",
        "new.test": host.root / "etc/ssl/ssl-cert-snakeoil.pem",
        "managed.test": host.places.get_certificate_dir() / "managed.crt",
    }.items():
        write_certificate(file, "RSA", [name])
        host.add_site(name, str(file))
    host.write({"etc/postfix/main.cf": f"smtpd_tls_cert_file={host.add_lineage('mail.test')}\n"})

    assert [
        (" ".join(found.names), found.key_type, *found.web_servers, *found.targets, len(found.renewals), found.reason)
        for found in host.list_candidates()
    ] == [
        ("bought.test", "ec256", "nginx", 0, SkipReason.PURCHASED),
        ("mail.test", "ec256", "mail", 1, None),
        ("new.test", "", "nginx", 0, SkipReason.NO_TLS),
        ("own.test", "rsa2048", "nginx", 0, SkipReason.PRIVATE),
        ("plain.test www.plain.test", "", "nginx", 0, SkipReason.NO_TLS),
        ("www.a.test a.test", "ec256", "nginx", 2, None),
    ]


@pytest.mark.parametrize(
    ("days", "policy", "reason"),
    [
        (90, "2.23.140.1.2.1", None),
        (100, "2.23.140.1.2.1", SkipReason.PURCHASED),
        (90, "2.23.140.1.2.2", SkipReason.PURCHASED),
        (90, "2.23.140.1.1", SkipReason.PURCHASED),
    ],
)
def test_certificate_of_an_unknown_client_is_selected_unless_it_looks_purchased(
    host: Host, days: int, policy: str, reason: SkipReason | None
) -> None:
    host.write({"etc/ssl/a.pem": leaf(names=("a.test",), days=days, policy=policy) + CA})
    host.add_site("a.test", "ROOT/etc/ssl/a.pem")
    assert [candidate.reason for candidate in host.list_candidates()] == [reason]


ACME_SH_FILE = "root/.acme.sh/a.test/a.test.conf"
LEGO_JOB = "0 3 * * * root lego --path ROOT/tls -d a.test --http renew"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({RENEWAL: "server = https://CA.test:443/secret\nreuse_key = False"}, ("ca.test", False, "", False)),
        ({RENEWAL: "reuse_key = True\npreferred_profile = short"}, ("", True, "short", False)),
        ({RENEWAL: "required_profile = long\npreferred_profile = short"}, ("", False, "long", True)),
        ({RENEWAL: "", "etc/letsencrypt/cli.ini": "reuse-key = true"}, ("", True, "", False)),
        ({RENEWAL: "", "etc/cron.d/tls": "0 3 * * * root certbot renew --reuse-key"}, ("", True, "", False)),
        ({ACME_SH_FILE: "Le_Domain='a.test'\nLe_API='https://ca.test:9/dir'"}, ("ca.test:9", True, "", False)),
        (
            {ACME_SH_FILE: "Le_Domain='a.test'\nLe_ForceNewDomainKey='1'\nLe_Certificate_Profile='short'"},
            ("", False, "short", True),
        ),
        (
            {"tls/certificates/a.test.json": '{"certUrl": "https://ca.test/cert/1"}', "etc/cron.d/tls": LEGO_JOB},
            ("ca.test", False, "", False),
        ),
        (
            {"tls/certificates/a.test.json": "{}", "etc/cron.d/tls": f"{LEGO_JOB} --reuse-key --profile short"},
            ("", True, "short", True),
        ),
    ],
)
def test_ca_key_reuse_and_profile_of_each_client_are_read(
    host: Host, files: dict[str, str], expected: tuple[str, bool, str, bool]
) -> None:
    folders = ("etc/letsencrypt/live/a.test/fullchain.pem", "root/.acme.sh/a.test/fullchain.cer")
    host.write(dict.fromkeys([*folders, "tls/certificates/a.test.crt"], leaf(names=("a.test",)) + CA) | files)
    (found,) = survey.HostSurvey(host.places).client_certificates
    assert (found.acme_host, found.reuses_key, found.profile, found.requires_profile) == expected


def test_trusted_ca_without_certificate_transparency_is_private(host: Host) -> None:
    host.add_site("a.test", host.add_lineage("a.test", settings="server = https://ca.test/dir\n"))
    (candidate,) = host.list_candidates()
    assert candidate.ca == CurrentCa(name="O=Some CA", acme_host="ca.test", is_private=True)


def test_certbot_in_a_container_is_found_beside_its_renewal_file(host: Host) -> None:
    host.add_site("a.test", host.add_lineage("a.test"))
    host.write(
        {
            "srv/certbot/live/a.test/fullchain.pem": leaf(names=("a.test", "b.test")) + CA,
            "srv/certbot/renewal/a.test.conf": f"fullchain = {LIVE}/fullchain.pem\n",
        }
    )
    host.add_site("b.test", "ROOT/srv/certbot/live/a.test/fullchain.pem")
    homes = [[renewal.home for renewal in candidate.renewals] for candidate in host.list_candidates()]
    assert homes == [[f"{host.root}/etc/letsencrypt"], [f"{host.root}/srv/certbot"]]


@pytest.mark.parametrize("managed", ["MDomain A.test", "<MDomainSet other.test>\nMDMember a.test\n</MDomainSet>"])
def test_site_of_mod_md_is_no_site_without_a_certificate(
    host: Host, monkeypatch: pytest.MonkeyPatch, managed: str
) -> None:
    monkeypatch.setattr(apache, "_get_config_folder", lambda: host.root / "etc/apache2")
    monkeypatch.setattr(survey, "detect_web_servers", lambda: {"apache": apache.WEB_SERVER})
    monkeypatch.setattr(WebServerDriver, "require_safe_to_run", lambda *_: None)
    managed_site = "<VirtualHost *:443>\nServerName a.test\nServerAlias www.a.test\nSSLEngine on\n</VirtualHost>"
    plain_site = "<VirtualHost *:80>\nServerName plain.test\n</VirtualHost>"
    host.write({"etc/apache2/apache2.conf": f"{managed}\n{managed_site}\n{plain_site}\n"})
    found = inventory.take_inventory(host.places)
    assert [candidate.names for candidate in found.candidates if candidate.names] == [["plain.test"]]
    assert "mod_md gets the certificates of a.test" in found.problems[0]


@pytest.mark.parametrize("reason", ["hook", "script"])
def test_candidate_that_release_0_5_0_has_stored_is_readable(reason: str) -> None:
    stored = f'{{"names": ["a.test"], "users": [], "reason": "{reason}"}}'
    assert msgspec.json.decode(stored, type=Candidate).names == ["a.test"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "files",
    [
        {RENEWAL: '[renewalparams]\nrenew_hook = "TOKEN=secret push --to a,b secret"\n'},
        {RENEWAL: "[renewalparams]\npre_hook = None\npost_hook = push\n"},
        {"etc/letsencrypt/cli.ini": "\ufeffdeploy-hook = push secret\r\n# pre-hook = other\r\n"},
        {"root/.config/letsencrypt/cli.ini": "--post-hook push\n"},
        {
            "etc/letsencrypt/renewal-hooks/deploy/push": f"scp {LIVE}/*.pem nas:",
            "etc/letsencrypt/renewal-hooks/pre/a~": "",
        },
        {
            RENEWAL: "[renewalparams]\nrenew_hook = sh ROOT/usr/local/bin/push\n",
            "usr/local/bin/push": f"cp {LIVE}/* /x",
        },
        {"var/spool/cron/crontabs/root": "0 3 * * * certbot renew --deploy-hook 'push secret'\n"},
        {"etc/cron.d/tls": "0 3 * * * root ROOT/opt/certbot-auto renew --post-hook push\n", "opt/certbot-auto": "-c x"},
        {
            **CERTBOT_TIMER,
            CERTBOT_SERVICE: "EnvironmentFile=-ROOT/etc/sysconfig/certbot\nExecStart=certbot renew $DEPLOY_HOOK\n",
            "etc/sysconfig/certbot": "DEPLOY_HOOK=\"--deploy-hook 'push secret'\"\n",
        },
        {**CERTBOT_TIMER, CERTBOT_SERVICE: 'Environment=A=b "HOOK=--pre-hook push"\nExecStart=certbot renew $HOOK\n'},
        {
            "etc/cron.daily/renew": ". ROOT/etc/default/tls\ncertbot renew ${OPTIONS:-}\n",
            "etc/default/tls": 'HOOK=push\nOPTIONS="--post-hook $HOOK"\n',
        },
    ],
)
def test_hook_is_named_without_its_arguments_and_is_no_user(host: Host, files: dict[str, str]) -> None:
    host.add_site("a.test", host.add_lineage("a.test"))
    host.write(files)
    (candidate,) = host.list_candidates()
    (hook,) = candidate.renewals[0].hooks
    assert (candidate.reason, candidate.targets) == (None, [])
    assert "push" in hook
    assert "secret" not in hook
    assert hook in "".join(renewals.describe_continuing_renewal(candidate.renewals[0]))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("etc/mosquitto/conf.d/tls.conf", f"keyfile {LIVE}/privkey.pem"),
        ("etc/app.ini", "cert=file://ROOT/etc/letsencrypt/archive/a.test/fullchain1.pem"),
        ("etc/app/linked.conf", "cert ROOT/etc/ssl/link.pem"),
        ("etc/app/copied.conf", "cert ROOT/etc/ssl/copy.pem"),
        ("etc/exim4/tls", "tls_certificate = ROOT/etc/letsencrypt/live/${tls_sni}/fullchain.pem"),
        ("etc/ejabberd/ejabberd.yml", "certfiles: [ROOT/etc/letsencrypt/live/*/*.pem]"),
        ("etc/cron.daily/push", f"rsync -L {LIVE}/ nas:"),
        ("srv/app/compose.yml", "volumes: [ROOT/etc/letsencrypt:/certs:ro]"),
        ("etc/nginx/nginx.conf", f"stream {{ server {{ ssl_certificate {LIVE}/fullchain.pem; }} }}"),
    ],
)
def test_certbot_stops_only_when_the_last_user_is_gone(host: Host, file: str, text: str) -> None:
    certificate = host.add_lineage("a.test")
    host.link("etc/ssl/link.pem", certificate)
    host.write({file: text, f"{file}.bak": text, "etc/ssl/copy.pem": Path(certificate).read_text()})
    assert f"  /{file}:1: " in host.stop()
    assert not host.is_stopped()
    host.write({file: f"# {text}", "etc/other.conf": f"{LIVE}-0001/cert.pem ROOT/etc/letsencrypt"})
    assert "certbot no longer renews" in host.stop()
    assert host.is_stopped()


@pytest.mark.parametrize(("name", "count"), [("ca-certificates.crt", 0), ("tls-ca-bundle.pem", 0), ("site.pem", 1)])
def test_certificate_in_the_system_trust_store_is_neither_proposed_nor_discovered(
    host: Host, monkeypatch: pytest.MonkeyPatch, name: str, count: int
) -> None:
    monkeypatch.setattr(service_config, "_CONFIG_ROOT", host.root / "etc")
    host.write({f"etc/ssl/{name}": CA + leaf(names=("device.test",)), "etc/app.conf": "file ROOT/etc/ssl/cert.pem"})
    host.link("etc/ssl/cert.pem", f"etc/ssl/{name}")
    assert len(host.list_candidates()) == count
    assert len(service_config.UnmanagedCertificateScanner().scan_config_files(None)) == count


def test_script_of_a_job_is_named_and_searched_wherever_it_is(host: Host) -> None:
    host.add_lineage("a.test")
    host.write(
        {
            "var/spool/cron/crontabs/root": "30 3 * * 1 ROOT/root/renew.sh\n",
            "root/renew.sh": "#!/bin/sh\ncertbot renew -q\nROOT/root/export\n",
            "root/export": f"#!/bin/sh\nopenssl pkcs12 -export -in {LIVE}/fullchain.pem\n",
        }
    )
    output = host.stop()
    assert "/root/renew.sh (script of the cron job in /var/spool/cron/crontabs/root)" in output
    assert ("/root/export:2: export reads" in output, host.is_stopped()) == (True, False)


def test_script_that_runs_certbot_and_copies_its_files_is_no_reader(host: Host) -> None:
    host.add_lineage("a.test")
    host.write(
        {
            "etc/cron.d/renew": "0 0 1 * * root bash ROOT/opt/renew.sh\n",
            "opt/renew.sh": f"#!/bin/sh\ncertbot renew\ncat {LIVE}/fullchain.pem {LIVE}/privkey.pem > ROOT/a.pem\n",
        }
    )
    assert not host.list_candidates()
    assert "/opt/renew.sh (script of the cron job in /etc/cron.d/renew)" in host.stop()
    assert host.is_stopped()


@pytest.mark.parametrize("output", [">> ROOT/var/log/letsencrypt/cron", "| tee -a ROOT/var/log/letsencrypt/a.log"])
def test_job_that_appends_to_the_log_of_certbot_is_no_reader(host: Host, output: str) -> None:
    log = f"Storing the certificate:\n{Path(host.add_lineage('a.test')).read_text()}"
    host.write({"var/log/letsencrypt/cron": log, "var/log/letsencrypt/a.log": log})
    host.write({"etc/cron.d/renew": f"0 3 * * * root certbot renew {output}\n"})
    host.stop()
    assert host.is_stopped()


LEGO_CONFIG = """
storage: tls
hooks: {deploy: {command: push secret}}
challenges: {own: {http: {address: ":8888"}}, files: {http: {webroot: /srv}}}
certificates:
  a.test: {challenge: CHALLENGE, domains: [a.test], profile: shortlived, renew: {reuseKey: true}}
  b.test: {challenge: http-01}
"""


@pytest.mark.parametrize(
    ("command", "challenge", "needs_port_80"),
    [
        ("lego run --path ROOT/root/tls -d a.test --http --http.address :8888 --deploy-hook 'push secret'", "", False),
        ("lego run --path ROOT/root/tls -d a.test --http --pre-hook push", "", True),
        ("lego", "own", False),
        ("cd ROOT/root && lego", "http-01", True),
        ("lego --config ROOT/root/.lego.yml", "files", False),
    ],
)
def test_options_and_configuration_file_of_lego_5_are_read(
    host: Host, command: str, challenge: str, *, needs_port_80: bool
) -> None:
    host.write(
        {
            "root/tls/certificates/a.test.crt": leaf(names=("a.test",)) + CA,
            "root/tls/certificates/a.test.json": "{}",
            "root/.lego.yml": LEGO_CONFIG.replace("CHALLENGE", challenge),
            "home/u/.lego.yml": "certificates: [",
            "etc/cron.d/lego": f"0 3 * * * root {command}\n",
        }
    )
    (certificate,) = survey.HostSurvey(host.places).client_certificates
    (hook,) = certificate.hooks
    assert (hook.split()[0], "secret" in hook, certificate.needs_port_80) == ("push", False, needs_port_80)
    from_file = {".lego.yml" in certificate.jobs[0], certificate.reuses_key, certificate.profile == "shortlived"}
    assert from_file == {bool(challenge)}


def test_hook_of_another_certificate_is_a_user(host: Host) -> None:
    host.add_lineage("a.test")
    host.add_lineage("b.test", settings="renew_hook = ROOT/usr/local/bin/push\n")
    host.write({"usr/local/bin/push": f"scp {LIVE}/* nas:"})
    host.stop()
    assert not host.is_stopped()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can create the files of another user")
def test_client_of_another_user_claims_no_file_of_root(host: Host) -> None:
    file = host.add_lineage("a.test")
    host.add_site("a.test", file)
    host.write(
        {
            "home/u/.acme.sh/u.test/fullchain.cer": leaf(names=("u.test",)),
            "home/u/.acme.sh/u.test/u.test.conf": f"Le_Domain='u.test'\nLe_RealFullChainPath='{file}'\n",
        }
    )
    for path in (host.root / "home").rglob("*"):
        shutil.chown(path, "nobody")
    assert [candidate.names for candidate in host.list_candidates()] == [["a.test"]]
    assert "run: su - nobody " in host.stop()


def test_link_in_the_folder_of_a_service_is_a_use(host: Host) -> None:
    host.link("etc/cockpit/ws-certs.d/a.cert", host.add_lineage("a.test"))
    assert "a.cert: cockpit reads" in host.stop()


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("main_cf", "master_cf", "is_read"),
    [
        ("", "", True),
        ("smtpd_tls_chain_files = /new.pem", "", False),
        ("smtpd_tls_chain_files = /new.pem\nsmtp_tls_cert_file = $smtpd_tls_cert_file", "", True),
        ("smtpd_tls_chain_files = /new.pem", "  -o smtp_tls_cert_file=${smtpd_tls_cert_file}", True),
        ("smtpd_tls_chain_files = /new.pem", "  -o smtpd_tls_chain_files=", True),
        ("smtpd_tls_chain_files = /new.pem", "  -o smtpd_tls_chain_files=/other.pem", False),
    ],
)
def test_postfix_reads_only_the_files_that_it_opens(host: Host, main_cf: str, master_cf: str, is_read: bool) -> None:
    file = host.add_lineage("a.test", settings="authenticator = standalone\n")
    host.write(
        {
            "etc/postfix/main.cf": f"smtpd_tls_cert_file =\n  {file}\n{main_cf}\n",
            "etc/postfix/master.cf": f"submission inet n - y - - smtpd\n{master_cf}\n",
        }
    )
    assert ("postfix reads" in host.stop(), host.needs_port_80()) == (is_read, is_read)


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("etc/dovecot/dovecot.conf", "ssl_cert = <OLD\nssl_cert = </new.pem\n"),
        ("etc/dovecot/dovecot.conf", "ssl_server {\n  cert_file = OLD\n}\nssl_server_cert_file = /new.pem\n"),
        ("etc/nginx/sites", "ssl_certificate OLD;\nserver { listen 443 ssl; ssl_certificate /new.pem; }\n"),
    ],
)
def test_file_in_an_overridden_setting_is_read(host: Host, file: str, text: str) -> None:
    host.write({file: text.replace("OLD", host.add_lineage("a.test"))})
    assert re.findall(r"(\S+):\d+: \w+ reads", host.stop()) == [f"/{file}"]
    assert not host.is_stopped()


def test_unfinished_search_stops_nothing(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    host.add_lineage("a.test")
    released = Event()
    monkeypatch.setattr(references, "SEARCH_TIMEOUT_SECONDS", 0.01)
    monkeypatch.setattr(references, "_search_files", lambda *_: released.wait(60) and ())
    output = host.stop()
    released.set()
    assert "did not finish" in output
    assert not host.is_stopped()


def test_undo_resumes_only_the_renewals_that_were_on(host: Host) -> None:
    settings = "authenticator = webroot\nwebroot_path = /srv/a,\n[[webroot_map]]\nwww.a.test = /srv/www\n"
    host.add_lineage("a.test", settings=settings)
    host.add_lineage("off.test", settings="autorenew = no\n")
    certificates = survey.HostSurvey(host.places).client_certificates
    files = renewals.list_renewal_files(certificates)
    host.stop()
    assert (host.root / RENEWAL).read_text().endswith(f"[renewalparams]\n{STOPPED}\n{settings}")
    assert not renewals.resume_renewals(files)
    assert survey.HostSurvey(host.places).client_certificates == certificates


def test_copy_of_acme_sh_is_found_with_its_hook_and_job(host: Host) -> None:
    command = base64.b64encode(b"systemctl reload nginx").decode()
    host.write(
        {
            "root/.acme.sh/account.conf": "CERT_HOME='ROOT/data'\n",
            "data/a.test_ecc/fullchain.cer": leaf(names=("a.test",)) + CA,
            "data/a.test_ecc/a.test.csr.conf": "[ req ]\n",
            "data/a.test_ecc/a.test.conf": (
                "Le_Domain='a.test'\nLe_Webroot='no'\nLe_PreHook=''\nLe_RealFullChainPath='ROOT/etc/ssl/a.pem'\n"
                f"Le_ReloadCmd='__ACME_BASE64__START_{command}__ACME_BASE64__END_'\n"
            ),
            "etc/ssl/a.pem": leaf(names=("a.test",), age=70) + CA,
            "var/spool/cron/root": '7 0 * * * "ROOT/root/.acme.sh"/acme.sh --cron --home "ROOT/root/.acme.sh"',
        }
    )
    host.add_site("a.test", "ROOT/etc/ssl/a.pem")
    (candidate,) = host.list_candidates()
    assert candidate.renewals[0].needs_port_80
    (hook,) = candidate.renewals[0].hooks
    assert hook.startswith("systemctl reload nginx (Le_ReloadCmd in ")
    host.write({"etc/nginx/sites": ""})
    output = host.stop()
    assert "run: acme.sh --home /root/.acme.sh --remove -d a.test --ecc" in output


@pytest.mark.parametrize(
    ("files", "job", "needs_port_80"),
    [
        (
            {"etc/cron.d/tls": "0 3 * * * root lego --path=ROOT/tls -d '*.a.test' --dns x renew"},
            "/etc/cron.d/tls",
            False,
        ),
        (
            {
                "etc/systemd/system/timers.target.wants/tls.timer": "[Timer]\n",
                "etc/systemd/system/tls.service": "[Service]\nExecStart=-ROOT/renew\n",
                "renew": 'DIR="ROOT/tls"\n/usr/bin/lego --path "$DIR" \\\n --http -d "$1" renew\n',
            },
            "the timer tls.timer",
            True,
        ),
    ],
)
def test_job_of_lego_and_a_leftover_snippet_are_named(
    host: Host, files: dict[str, str], job: str, *, needs_port_80: bool
) -> None:
    host.write(
        {
            "tls/certificates/_.a.test.crt": leaf(names=("*.a.test",)) + CA,
            "tls/certificates/_.a.test.json": "{}",
            "etc/cron.d/other": "0 3 * * * root lego -d b.test --http renew",
            "etc/nginx/snippets/tls.conf": "ssl_certificate ROOT/tls/certificates/_.a.test.crt;",
            **files,
        }
    )
    output = host.stop()
    assert f"{job}.\n" in output
    assert "/etc/cron.d/other" not in output
    assert "/etc/nginx/snippets/tls.conf still names the old files" in output
    assert host.needs_port_80() == needs_port_80


@pytest.mark.parametrize(
    ("folder", "export_delay", "is_served"), [(LIVE, 60, False), ("ROOT/new", 60, True), (LIVE, -60, True)]
)
def test_same_certificate_from_an_older_file_is_not_served(
    host: Host, monkeypatch: pytest.MonkeyPatch, folder: str, export_delay: int, *, is_served: bool
) -> None:
    old = Path(host.add_lineage("a.test"))
    host.write(
        {"new/fullchain.pem": old.read_text(), "etc/postfix/main.cf": f"smtpd_tls_cert_file = {folder}/{old.name}"}
    )
    os.utime(host.root / "new/fullchain.pem", (0, old.stat().st_ctime + export_delay))
    listener = TcpListener(LocalServiceId(), "master", "127.0.0.1", 25, frozenset())
    monkeypatch.setattr(old_files, "find_tcp_listeners", lambda: [listener])
    checks = dict.fromkeys(["localhost:25/smtp", "localhost:993"], TlsProbeResult(ok=True, serial="1"))
    smtp, imap = old_files.fail_checks_of_old_files(host.places, host.root / "new", checks).values()
    assert (smtp.ok, imap.ok) == (is_served, True)
    assert (str(old) in smtp.message) != is_served
