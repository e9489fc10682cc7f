from __future__ import annotations

from pathlib import Path

import attrs
import yaml

from acme_manager.domain.access.token import secret_matches_hash
from acme_manager.server.dev.folder import DevDataFolder, PersistedDevState
from acme_manager.server.dev.run import RunningOpenBao, build_dev_config, build_dev_environment

STATE = PersistedDevState()
NAMESERVER = ("127.0.0.1", 5300)


def test_the_configuration_has_the_admin_keys_hash_and_not_the_key(tmp_path: Path) -> None:
    openbao = RunningOpenBao("http://127.0.0.1:8200", 8200)
    config = build_dev_config(DevDataFolder(tmp_path, is_persistent=True), STATE, openbao)
    assert secret_matches_hash(STATE.api_key, config["common"]["api_key_hash"])
    text = yaml.safe_dump(config)
    unneeded = (STATE.api_key, STATE.operator_role_id, STATE.operator_secret_id, STATE.tsig_secret)
    assert not any(secret in text for secret in unneeded)


def test_issuers_that_were_added_to_the_file_stay(tmp_path: Path) -> None:
    folder, openbao = DevDataFolder(tmp_path, is_persistent=True), RunningOpenBao("http://127.0.0.1:8200", 8200)
    config = build_dev_config(folder, STATE, openbao)
    added = {"ca_dir_url": "https://localhost:14000/dir"}
    folder.server_config.write_text(yaml.safe_dump(config | {"issuer": {"dev": {}, "pebble": added}}))
    assert build_dev_config(folder, STATE, openbao)["issuer"] == {**config["issuer"], "pebble": added}


def test_a_file_that_was_damaged_by_hand_is_kept_aside(tmp_path: Path) -> None:
    folder, openbao = DevDataFolder(tmp_path, is_persistent=True), RunningOpenBao("http://127.0.0.1:8200", 8200)
    folder.server_config.write_text("issuer: [")
    assert [*build_dev_config(folder, STATE, openbao)["issuer"]] == ["dev"]
    assert (tmp_path / "config.yml.unreadable").read_text() == "issuer: ["


def test_variables_meant_for_another_server_are_left_out() -> None:
    theirs = {
        "RFC2136_TSIG_FILE": "x",
        "DNSUPDATE_NAMESERVER": "x",
        "VAULT_NAMESPACE": "x",
        "ACME_MANAGER_DNS_PROPAGATIONWAIT": "60",
        "LEGO_CA_CERTIFICATES": "x",
        "PATH": "/bin",
    }
    environ = build_dev_environment(theirs, STATE, NAMESERVER)
    assert {name: environ[name] for name in theirs if name in environ} == {"PATH": "/bin"}


def test_dns_queries_and_updates_go_to_the_dev_name_server() -> None:
    environ = build_dev_environment({}, STATE, NAMESERVER)
    assert environ["RFC2136_NAMESERVER"] == environ["ACME_MANAGER_DNS_RESOLVERS"] == "127.0.0.1:5300"
    assert environ["ACME_MANAGER_DNS_AUTHORITATIVE_PORT"] == "5300"
    assert environ["RFC2136_TSIG_SECRET"] == STATE.tsig_secret


def test_the_environment_holds_no_secret_that_it_does_not_need() -> None:
    values = build_dev_environment({}, STATE, NAMESERVER).values()
    secrets = {value for value in attrs.astuple(STATE) if isinstance(value, str) and value} - {STATE.tsig_secret}
    assert not secrets & set(values)
