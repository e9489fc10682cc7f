from __future__ import annotations

import subprocess

import pytest

from scripts.generators import man_pages


def test_manuals_and_completions_are_up_to_date() -> None:
    """After a change to a flag or a command, run scripts/generate."""
    there = {str(path.relative_to(man_pages.SHARE)) for path in man_pages.SHARE.rglob("*") if path.is_file()}
    generated = man_pages.render_all_files()
    assert there == set(generated)
    assert [path for path, text in generated.items() if (man_pages.SHARE / path).read_text("utf-8") != text] == []


@pytest.mark.parametrize(
    ("typed", "offered"),
    [
        ("--client.c", ["--client.check-config-interval", "--client.cleanup-enabled", "--client.cleanup-interval"]),
        ("re", ["renew", "revoke"]),
    ],
)
def test_bash_completes_flags_and_commands(typed: str, offered: list[str]) -> None:
    script = man_pages.SHARE / "bash-completion/completions/acme-manager-client"
    call = 'COMP_WORDS=(acme-manager-client "$0"); COMP_CWORD=1; _acme_manager_client; echo "${COMPREPLY[@]}"'
    run = subprocess.run(
        ["bash", "-c", f". '{script}'; {call}", typed], capture_output=True, text=True, timeout=120, check=True
    )
    assert run.stdout.split()[: len(offered)] == offered


def test_man_page_matches_the_help_text() -> None:
    page = man_pages.render_all_files()["man/man1/acme-manager-server.1"]
    assert "\\fB\\-\\-ring.instance\\-port\\fR \\fIint\\fR\nTCP and UDP port" in page
    assert "Default: 7946" in page
