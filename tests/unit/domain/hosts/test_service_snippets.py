from __future__ import annotations

from acme_manager.domain.certificates.certificate import Certificate, encode_quoted_text
from acme_manager.domain.hosts.service_snippets import (
    APACHE,
    CADDY,
    HAPROXY,
    NGINX,
    build_agent_config_entry,
    format_config_entry_as_yaml,
    list_certificate_file_paths,
)


def test_snippet_formats_and_owner_match_each_server() -> None:
    written = {"fullchain": (".fullchain.pem", ".key"), "combined": (".combined.pem",)}
    for server in (NGINX, APACHE, HAPROXY, CADDY):
        (file_format,) = server.more["formats"]
        assert written[file_format] == server.files
        assert ("owner" in server.more) == bool(server.common), "others than root have to get there"


def test_a_server_reads_the_files_that_the_agent_writes() -> None:
    certificate = Certificate(
        owner="eve", issuer="le", domain="a.example", serial="1", quoted_csr=encode_quoted_text("x")
    )
    assert build_agent_config_entry(certificate) == {"issuer": "le", "domain": "a.example"}
    assert list_certificate_file_paths(HAPROXY, build_agent_config_entry(certificate), "/etc/x/") == [
        "/etc/x/le/a.example.combined.pem"
    ]
    assert (
        format_config_entry_as_yaml({"name": "büro", "domain": "a.example"})
        == "  - name: büro\n    domain: a.example\n"
    )
    files = list_certificate_file_paths(CADDY, {"name": "web"}, "/etc/x/")
    assert {file.partition(".")[0] for file in files} == {"/etc/x/web"}
    assert len(files) == 2
