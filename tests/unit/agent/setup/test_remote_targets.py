"""Every remote entry of the catalogue yields a valid destination, and no unconfirmed system gets a login."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import urlsplit

import attrs
import pytest

from acme_manager.agent.config.destination_checks import describe_missing_variables
from acme_manager.agent.config.model import Destination
from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.agent.setup.installation.config_editor import ConfigEditor
from acme_manager.agent.setup.targets.dialogue import TargetDialogue
from acme_manager.agent.setup.targets.remote import authentication
from acme_manager.agent.setup.targets.remote.answers import ask_for_variables, ask_open_questions
from acme_manager.agent.setup.targets.remote.draft import DestinationDraft
from acme_manager.agent.setup.targets.remote.existing import read_destination_answers
from acme_manager.common.cli.prompts import SettingPrompter
from acme_manager.common.errors import ConfigInvalid, Conflict
from acme_manager.domain.targets.catalogue import load_targets, require_target
from acme_manager.domain.targets.model import Target, TargetGroup, fill_template

SECRET = "top-Secret-1"
ANSWERS = {"address": "2001:db8::1", "url": "https://nas.example.test", "command": "echo 'a: #b' \"$HOME\""}


@pytest.mark.exhaustive
@pytest.mark.parametrize("target", load_targets(TargetGroup.REMOTE), ids=lambda target: target.id)
def test_answers_become_a_valid_destination_without_secrets(target: Target, tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_text(SECRET)
    flags = {
        question.flag: str(file) if question.secret or question.local_file else ANSWERS.get(question.name, "a.test")
        for question in target.questions
        if question.asked and not question.default and question.name != "check"
    }
    dialogue = TargetDialogue(target=target, prompter=SettingPrompter(is_interactive=False), flag_values=flags)
    ask_open_questions(dialogue, target.questions)
    env = {**ask_for_variables(dialogue, target.env), "ACMESH_HOOK": target.acmesh_hook}
    destination = Destination(name="nas", program=target.program, env=env, check=dialogue.answers["check"])
    apply_within = target.apply_within if destination.check else ""
    draft = DestinationDraft(
        destination=destination, secret_variables=target.secret_variables, apply_within=apply_within
    )
    draft.write_files(tmp_path)
    editor = ConfigEditor("common: {certificate_dir: /certs}\ncertificate:\n  - install: www\n", ["www"])
    draft.add_to_config(editor, "www", tmp_path)
    text = editor.text
    config_file = tmp_path / "config.yml"
    config_file.write_text(text)

    loaded = load_agent_config(config_file, {})
    assert loaded.invalid_settings == ()
    assert describe_missing_variables(loaded.config.destinations["nas"]) == ""
    assert SECRET not in f"{text} {dialogue.retry_values}"
    assert read_destination_answers(destination, target).items() <= {**dialogue.answers, "name": "nas"}.items()
    if "address" in dialogue.answers:
        assert urlsplit(fill_template(target.login_url, dialogue.answers)).hostname == ANSWERS["address"]


def test_only_the_confirmed_host_key_is_stored(tmp_path, monkeypatch, capsys) -> None:
    outputs = {"ssh-keyscan": "nas ssh-rsa AAAA\nnas ssh-ed25519 BBBB\n", "ssh-keygen": "nas ssh-ed25519 CCCC\n"}
    monkeypatch.setattr(authentication, "run_host_command", lambda command: outputs[command[0]])
    typed = iter(["", "yes"])
    monkeypatch.setattr("builtins.input", lambda _prompt: next(typed))
    known_hosts = tmp_path / "known_hosts"
    known_hosts.touch()
    prompter = SettingPrompter(is_interactive=True)
    dialogue = TargetDialogue(target=require_target("ssh"), prompter=prompter, flag_values={})
    dialogue.answers["fingerprint"] = ""

    with pytest.raises(Conflict, match="not confirmed"):
        authentication.confirm_host_key(dialogue, "nas", 22, [known_hosts])
    assert "differs from the key in known_hosts" in capsys.readouterr().out
    assert authentication.confirm_host_key(dialogue, "nas", 22, []) == "nas ssh-ed25519 BBBB"


def test_retry_never_drops_an_optional_password(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    target = require_target("ssh")
    [question] = [question for question in target.questions if question.secret]
    file = tmp_path / "secret"
    file.write_text(SECRET)
    prompter = SettingPrompter(is_interactive=False)
    first = TargetDialogue(target=target, prompter=prompter, flag_values={question.flag: file.name})
    monkeypatch.chdir(tmp_path)
    first.ask(question)
    monkeypatch.chdir("/")
    retry = attrs.evolve(first, flag_values={}, earlier_values=first.retry_values)
    assert retry.ask(question) == SECRET

    file.unlink()
    with pytest.raises(ConfigInvalid, match="readable file"):
        retry.ask(question)
    assert retry.ask(question, default="configured") == "configured"
    monkeypatch.setattr("acme_manager.common.cli.prompts.getpass", lambda _prompt: "typed")
    assert attrs.evolve(retry, prompter=SettingPrompter(is_interactive=True)).ask(question) == "typed"


def answer_login_questions(target_id, flags):
    target = require_target(target_id)
    dialogue = TargetDialogue(target=target, prompter=SettingPrompter(is_interactive=False), flag_values=flags)
    names = {"address", "port", "user", *flags}
    ask_open_questions(dialogue, [question for question in target.questions if question.name in names])
    return " ".join(dialogue.answers.values())


@pytest.mark.parametrize(
    ("target_id", "flags", "answers"),
    [
        ("synology", {"address": "https://NAS:5443/", "user": "ann"}, "nas 5443 ann"),
        ("ssh", {"address": "ann@nas"}, "nas 22 ann"),
        ("ssh", {"address": "ssh://ann@[2001:db8::1]:2222"}, "[2001:db8::1] 2222 ann"),
        ("windows", {"address": "ann@corp@iis", "pfx-path": r'"C:\a.pfx"'}, r"iis 22 ann@corp C:\a.pfx"),
        ("truenas", {"address": "nas:443"}, "nas"),
        (
            "proxmox-ve",
            {"address": "https://pve:8006/#v1:0", "user": "root@pam", "token-name": "root@pam!a"},
            "pve root a",
        ),
    ],
)
def test_pasted_login_is_split_into_answers(target_id, flags, answers):
    assert answer_login_questions(target_id, flags) == answers


@pytest.mark.parametrize(
    ("target_id", "flags", "message"),
    [
        ("synology", {"address": "http://nas:5000"}, "must start with https://"),
        ("synology", {"address": "https://nas/dsm"}, "without a path"),
        ("ssh", {"address": f"ann:{SECRET}@nas"}, "must be a host name"),
        ("ssh", {"address": "ann@nas", "user": "ben"}, "another user"),
        ("truenas", {"address": "nas:8443"}, "remove the port"),
        ("proxmox-ve", {"address": "pve", "user": "ann@pve"}, "DEPLOY_PROXMOXVE_USER_REALM"),
        ("proxmox-ve", {"address": "pve", "token-name": "ann@pam!a"}, "--user"),
    ],
)
def test_no_part_of_a_pasted_login_is_ignored(target_id, flags, message):
    with pytest.raises(ConfigInvalid, match=message) as raised:
        answer_login_questions(target_id, flags)
    assert SECRET not in str(raised.value)


@pytest.mark.parametrize(("content", "message"), [("ssh-ed25519 AAAA ann@host\n", "a public key"), ("\n", "an empty")])
def test_file_without_a_private_ssh_key_is_refused(tmp_path, monkeypatch, content, message):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "id.pub").write_text(content)
    with pytest.raises(ConfigInvalid, match=message):
        answer_login_questions("ssh", {"address": "ann@nas", "ssh-key": "~/id.pub"})
