"""The agent finds the sites of real web servers through their processes, also behind the PROXY protocol."""

from __future__ import annotations

import pytest
import trio

from acme_manager.agent.host.listeners import find_tcp_listeners
from acme_manager.agent.setup.web_servers import processes
from acme_manager.agent.verification import services
from acme_manager.agent.verification.coverage import select_unserved_names
from acme_manager.agent.verification.evidence import CertificateEvidence
from acme_manager.agent.verification.installed import InstalledCertificateIndex
from acme_manager.common.tls_probe.leaf import LeafCertificate
from tests.support.program import Program, find_program, free_port
from tests.support.self_signed import write_certificate

NGINX = """daemon off; pid pid; events {{}}
http {{
  access_log off; client_body_temp_path temp; proxy_temp_path temp;
  fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
  ssl_certificate other.pem; ssl_certificate_key other.pem;
  server {{ listen 127.0.0.1:{port} ssl proxy_protocol; }}
  server {{
    listen 127.0.0.1:{port}; server_name shop.example.test *.example.test;
    ssl_certificate wild.pem; ssl_certificate_key wild.pem;
  }}
}}
"""
APACHE = """LoadModule mpm_prefork_module /usr/lib/apache2/modules/mod_mpm_prefork.so
LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
LoadModule ssl_module /usr/lib/apache2/modules/mod_ssl.so
LoadModule remoteip_module /usr/lib/apache2/modules/mod_remoteip.so
ServerName other.test
PidFile pid
ErrorLog /dev/stderr
Listen 127.0.0.1:{port}
RemoteIPProxyProtocol On
<VirtualHost *:{port}>
  SSLEngine on
  SSLCertificateFile other.pem
</VirtualHost>
<VirtualHost *:{port}>
  ServerName plain.example.test
</VirtualHost>
<VirtualHost *:{port}>
  ServerName shop.example.test
  ServerAlias *.example.test
  SSLEngine on
  SSLCertificateFile wild.pem
</VirtualHost>
"""
HAPROXY = """frontend web
  timeout client 60s
  bind 127.0.0.1:{port} accept-proxy ssl crt other.pem crt wild.pem
  acl shop ssl_fc_sni shop.example.test
"""


@pytest.mark.parametrize("kind", ["nginx", "apache2", "haproxy"])
async def test_sites_are_verified_until_the_configuration_is_unreadable(kind, tmp_path, monkeypatch) -> None:
    template, *arguments = {
        "nginx": (NGINX, "-e", "stderr", "-p", str(tmp_path), "-c", "config"),
        "apache2": (APACHE, "-X", "-d", str(tmp_path), "-f", "config"),
        "haproxy": (HAPROXY, "-C", str(tmp_path), "-f", "config"),
    }[kind]
    port = free_port()
    (tmp_path / "config").write_text(template.format(port=port))
    write_certificate(tmp_path / "other.pem", "ECDSA", ["other.test"])
    write_certificate(tmp_path / "wild.pem", "ECDSA", ["*.example.test"])
    wildcard = LeafCertificate.from_pem_chain((tmp_path / "wild.pem").read_text())
    installed = InstalledCertificateIndex({"wild": wildcard}, {})
    monkeypatch.setattr(
        services, "find_tcp_listeners", lambda: [listener for listener in find_tcp_listeners() if listener.port == port]
    )
    monkeypatch.setattr(processes, "find_tcp_listeners", services.find_tcp_listeners)

    async def connect() -> None:
        await (await trio.open_tcp_stream("127.0.0.1", port)).aclose()

    server = Program(argv=(str(find_program(kind)), *arguments), folder=tmp_path)
    server.start()
    try:
        await server.ready(connect)
        assert [paths[0] for paths in processes.list_running_config_files([kind])] == [tmp_path / "config"]
        prober = services.LocalServiceProber()
        observations = await prober.probe_services(installed)
        assert not prober.gaps
        left_out = CertificateEvidence(
            left_out_names=frozenset({"shop.example.test", "new.example.test", "removed.test"})
        )
        assert select_unserved_names(left_out, wildcard, observations["wild"]) == {"new.example.test"}
        served = {observation.name: observation.is_current for observation in observations["wild"]}
        if kind == "apache2":  # the site without TLS directives gets the default site's certificate
            assert served.pop("plain.example.test") is False
        assert served == {"shop.example.test": True, "*.example.test": True}
        assert not await prober.have_services_changed()

        if kind == "haproxy":  # a QUIC address is no gap
            with (tmp_path / "config").open("a") as config:
                config.write(f"  bind quic4@127.0.0.1:{port} ssl crt wild.pem\n")
            await prober.probe_services(installed)
            assert not prober.gaps

        assert not await prober.find_restart_risks(observations["wild"], tmp_path)
        if kind != "haproxy":
            (tmp_path / "other.pem").unlink()
            observations = await prober.probe_services(installed)
            (risk,) = await prober.find_restart_risks(observations["wild"], tmp_path)
            assert "other.pem can't be found" in risk.message

        (tmp_path / "config").unlink()
        assert await prober.have_services_changed()
        await prober.probe_services(installed)
        (gap,) = prober.gaps["wild"]
        assert "config can't be read" in gap.message
        assert not await prober.have_services_changed()
        assert not await prober.find_restart_risks([], tmp_path), "the web server may be unrelated"
        prober.record_file_read(observations["wild"][0].listener.service, "wild")
        (risk,) = await prober.find_restart_risks([], tmp_path)
        assert "won't survive a restart" in risk.message
    finally:
        server.kill()
