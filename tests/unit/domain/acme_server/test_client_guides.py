from __future__ import annotations

import re

import pytest
import yaml

from acme_manager.domain.acme_server.client_guides import (
    find_acme_client_guide,
    load_acme_client_guides,
    suggest_example_domain,
)


def test_guide_has_steps_with_locations_and_a_final_note() -> None:
    client = find_acme_client_guide("HAProxy")
    assert client is not None
    in_shell, in_file = client.steps
    assert (in_shell.where, in_file.where) == ("", "/etc/haproxy/haproxy.cfg")
    assert in_shell.text.startswith("printf %s KID >")
    assert in_file.text.endswith("crt /etc/haproxy/www.example.com.pem")
    assert client.note.startswith("Not tested with HAProxy")


def test_only_placeholders_are_replaced() -> None:
    values = {"directory": "https://a.test/acme/directory", "kid": "HMAC_KEY", "hmac_key": "secret", "name": "x.test"}
    for client in load_acme_client_guides():
        text = "\n".join(step.text for step in client.fill_placeholders(**values).steps)
        assert "DIRECTORY" not in text
        assert text.count("secret") == "\n".join(step.text for step in client.steps).replace("EAB_HMAC_KEY", "").count(
            "HMAC_KEY"
        )


def test_cron_job_contains_neither_directory_url_nor_secret() -> None:
    directory = "https://a.test/acme/%C3%9C/directory"
    for client in load_acme_client_guides():
        filled = client.fill_placeholders(directory=directory, kid="id", hmac_key="secret", name="x.test")
        for step, before in zip(filled.steps, client.steps, strict=True):
            in_cron = step.where.startswith("/etc/cron.d/")
            assert (directory in step.text) == (not in_cron and bool(re.search(r"\bDIRECTORY\b", before.text)))
            assert not in_cron or "secret" not in step.text  # every user on the host can read it


@pytest.mark.parametrize("name", ["Traefik", "cert-manager", "Ansible"])
def test_yaml_snippets_are_valid(name: str) -> None:
    client = find_acme_client_guide(name)
    assert client is not None
    assert all(yaml.safe_load_all(client.steps[0].text))


@pytest.mark.parametrize(
    ("patterns", "name"),
    [
        (("*.shop.example", "shop.example"), "www.shop.example"),
        (("shop.example",), "shop.example"),
        (("web-[12].example", "*.*.example"), "www.example.com"),
    ],
)
def test_example_domain_matches_token_patterns(patterns: tuple[str, ...], name: str) -> None:
    assert suggest_example_domain(patterns) == name


def test_guide_lookup_ignores_case_and_punctuation() -> None:
    for name, expected in (
        ("ACME.SH", "acme.sh"),
        ("certmanager", "cert-manager"),
        ("proxmox-ve", "Proxmox VE"),
        ("lego4", "lego 4"),
    ):
        client = find_acme_client_guide(name)
        assert client is not None
        assert client.name == expected
    assert find_acme_client_guide("browser") is None


@pytest.mark.parametrize("name", ["lego", "lego 4"])
def test_every_lego_command_waits_for_slow_orders(name: str) -> None:
    """By default, lego gives up before a slow DNS-01 validation ends, and discards the certificate's private key."""
    client = find_acme_client_guide(name)
    assert client is not None
    for step in client.steps:
        assert "--cert.timeout 300" in step.text
