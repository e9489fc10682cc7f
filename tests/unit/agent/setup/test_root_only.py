"""Root runs no web server whose program or configuration another user can change."""

from __future__ import annotations

import os
import re
import shlex
import subprocess

import pytest

from acme_manager.agent.setup.transaction.apply import WebServerTransaction
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.web_servers import apache, caddy, haproxy, nginx
from acme_manager.agent.setup.web_servers.change import WebServerConfigChange
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.root_only import WritableByOtherUser, require_writable_only_by_root
from acme_manager.domain.certificates.client_validation import TrustStore

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="the rule applies to root")
OTHER_ID = 65534
CONFIGURATIONS = {
    nginx: "load_module {0}/module; http {{ server {{ location / {{ include {0}/sites/*; }} }} }}",
    apache: "LoadModule a_module {0}/module\n<IfModule ssl_module>\nIncludeOptional {0}/sites/*\n</IfModule>\n",
    haproxy: "global\n  lua-load {0}/module\nfrontend web\n  bind :443 ssl crt-list {0}/sites/site\n",
    caddy: "import module\nimport sites/*\n",
}


@pytest.mark.parametrize(
    ("changed", "owner", "group", "mode", "checked", "is_refused"),
    [
        ("a/file", OTHER_ID, 0, 0o444, "a/file", True),
        ("a/file", 0, OTHER_ID, 0o664, "a/file", True),
        ("a/file", 0, OTHER_ID, 0o644, "a/file", False),
        ("a/file", 0, 0, 0o664, "a/file", False),
        ("a/file", 0, 0, 0o646, "b/link", True),
        ("a", OTHER_ID, 0, 0o755, "b/link", True),
        ("b", 0, 0, 0o777, "b/link", True),
        ("a", 0, 0, 0o1777, "a/file", False),
        ("a", 0, 0, 0o1777, "a/missing", True),
        ("a", 0, 0, 0o1777, "a", True),
    ],
)
def test_writable_path_is_refused_until_the_advice_is_followed(
    tmp_path, changed, owner, group, mode, checked, is_refused
):
    for folder in "ab":
        (tmp_path / folder).mkdir()
    (tmp_path / "a/file").touch()
    (tmp_path / "b/link").symlink_to("../a/file")
    os.chown(tmp_path / changed, owner, group)
    (tmp_path / changed).chmod(mode)
    if is_refused:
        with pytest.raises(WritableByOtherUser, match=f"can write {tmp_path / changed},") as refusal:
            require_writable_only_by_root("nginx", [tmp_path / checked])
        subprocess.run(shlex.split(re.findall("`(.*?)`", str(refusal.value))[0]), check=True, timeout=60)
    require_writable_only_by_root("nginx", [tmp_path / checked])


@pytest.mark.exhaustive
@pytest.mark.parametrize("module", CONFIGURATIONS)
@pytest.mark.parametrize("writable", ["program", "httpd.conf", "sites", "sites/site", "module"])
def test_neither_setup_nor_undo_runs_a_web_server_that_another_user_controls(tmp_path, monkeypatch, module, writable):
    config = tmp_path / "httpd.conf"
    config.write_text(CONFIGURATIONS[module].format(tmp_path))
    (tmp_path / "sites").mkdir()
    (tmp_path / "sites/site").touch()
    (tmp_path / "module").touch()
    program = tmp_path / "program"
    program.write_text(f"#!/bin/sh\necho $1 >>{tmp_path}/runs\necho --conf-path={config}\n")
    program.chmod(0o755)
    (tmp_path / "runs").touch()
    for name in ("nginx", "apachectl", "httpd", "haproxy", "caddy", "service", "systemctl"):
        (tmp_path / name).symlink_to(program)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(apache, "_RED_HAT_SERVER_ROOT", tmp_path)
    monkeypatch.setattr(haproxy, "CONFIG", config)
    monkeypatch.setattr(caddy, "CONFIG", config)
    os.chown(tmp_path / writable, OTHER_ID, 0)

    with pytest.raises(WritableByOtherUser, match=f"can write {tmp_path / writable},"):
        module.WEB_SERVER.plan_change(NewCertificate(names=["a.test"], paths=["/a.pem", "/a.key"]))
    with pytest.raises(WritableByOtherUser):
        WebServerTransaction(
            server=module.WEB_SERVER,
            change=WebServerConfigChange(edits=[]),
            trust=TrustStore(()),
            interruption=Interruption(),
        ).run()
    harmless = {"-V"} if module is nginx and writable != "program" else set()  # reads no configuration
    assert set((tmp_path / "runs").read_text().split()) == harmless
