"""Entries and exports read owners alike, and values that YAML misreads cause a warning."""

from __future__ import annotations

import pytest

from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.agent.setup.installation.config_editor import ConfigEditor


def load(tmp_path, settings, common=""):
    file = tmp_path / "config.yml"
    file.write_text(
        f"common: {{certificate_dir: /certs, {common}}}\n"
        f"certificate: [{{install: www, {settings}, exports: [{{folder: /srv/www, {settings}}}]}}]\n"
    )
    return load_agent_config(file, {})


@pytest.mark.parametrize(
    ("settings", "owner", "group", "warning"),
    [
        ("owner: 33:33", "33", "33", ""),
        ("owner: 1000:1000", "1000", "1000", ""),
        ("owner: root:0", "root", "0", ""),
        ("owner: 0, group: 33", "0", "33", ""),
        ("owner: 33:33, group: 44", "33", "44", "'group' overrides"),
        ("owner: no-such-user", "no-such-user", "", "no user"),
        ("group: 33:33", "", "2013", "base-60"),
    ],
)
def test_entries_and_exports_read_the_same_owner(tmp_path, settings, owner, group, warning):
    loaded = load(tmp_path, settings)
    (entry,) = loaded.config.certificates
    assert {(section.owner, section.group) for section in (entry, *entry.exports)} == {(owner, group)}
    assert [warning in problem.message for problem in loaded.invalid_settings] == ([True, True] if warning else [])


def test_base_60_number_keeps_its_value(tmp_path):
    loaded = load(tmp_path, "owner: root", "post_cmd_timeout: 1:30")
    assert loaded.config.common.post_cmd_timeout == 90
    assert "base-60" in loaded.invalid_settings[0].message


@pytest.mark.parametrize("new", [{"owner": "44", "group": "33"}, {"owner": "33", "group": "44"}, {"owner": "33"}])
def test_each_half_of_an_owner_can_be_changed(tmp_path, new):
    editor = ConfigEditor("common: {certificate_dir: /certs}\ncertificate:\n- install: www\n  owner: 33:33\n", ["www"])
    editor.update(editor.locate_entry("www"), {"owner": "33", "group": "33"}, new)
    file = tmp_path / "config.yml"
    file.write_text(editor.text)
    loaded = load_agent_config(file, {})
    (entry,) = loaded.config.certificates
    assert (entry.owner, entry.group, loaded.invalid_settings) == (new["owner"], new.get("group", ""), ())
