"""Three sites on nginx or Apache, certbot's files for two of the sites, and a user's changes to the site files."""

from __future__ import annotations

import re
from pathlib import Path

import attrs
from cryptography import x509

from tests.integration.install.certificates import issue_old_certificate
from tests.integration.install.host import Host, build_stop_script
from tests.integration.install.scenarios import OldCertificate

HTTP_PORT = 80
HTTPS_PORT = 443
_CERTBOT_FOLDER = Path("/etc/letsencrypt")
_KEY_HEADING = "-----BEGIN "


@attrs.frozen
class Site:
    """A site with its own file. A copy of the file listens on the site's ports plus `port_offset`."""

    names: tuple[str, ...]
    certbot_key_type: str  # empty: the site starts without TLS
    port_offset: int

    @property
    def name(self) -> str:
        return self.names[0]

    @property
    def renewal_file(self) -> Path:
        return _CERTBOT_FOLDER / f"renewal/{self.name}.conf"

    @property
    def live_folder(self) -> Path:
        return _CERTBOT_FOLDER / "live" / self.name


SITES = {
    "blog": Site(("blog.example.test",), "ec256", 8000),
    "shop": Site(("shop.example.test", "www.shop.example.test"), "rsa2048", 8100),
    "plain": Site(("plain.example.test",), "", 8200),
}


@attrs.frozen(kw_only=True)
class WebServer:
    """The commands and the syntax of a web server."""

    program: str
    main_file: Path
    main_text: str
    start_command: str
    http_site: str
    https_site: str
    listen_line: str  # for the port of a copy
    key_directive: str
    harmless_line: str

    @property
    def sites_folder(self) -> Path:
        return self.main_file.parent / "sites"


NGINX = WebServer(
    program="nginx",
    main_file=Path("/etc/nginx/nginx.conf"),
    main_text="pid /run/web.pid;\nevents {}\nhttp {\n    access_log off;\n    include /etc/nginx/sites/*.conf;\n}\n",
    start_command="nginx",
    http_site="""\
server {{
    listen 80;
    server_name {names};
    root /var/www/{name};
}}
""",
    https_site="""\
server {{
    server_name {names};
    root /var/www/{name};

    listen 443 ssl; # managed by Certbot
    ssl_certificate {live}/fullchain.pem; # managed by Certbot
    ssl_certificate_key {live}/privkey.pem; # managed by Certbot
}}
""",
    listen_line="",
    key_directive="ssl_certificate_key",
    harmless_line="    add_header X-Edit {number};\n",
)
APACHE = WebServer(
    program="apache2",
    main_file=Path("/etc/apache2/apache2.conf"),
    main_text="".join(
        f"LoadModule {module}_module /usr/lib/apache2/modules/mod_{module}.so\n"
        for module in ("mpm_event", "authz_core", "ssl", "alias", "dir", "headers", "rewrite")
    )
    + """\
ServerName localhost
User nobody
Group nogroup
StartServers 1
MinSpareThreads 1
PidFile /run/web.pid
ErrorLog /var/log/apache2/error.log
Listen 80
Listen 443
IncludeOptional /etc/apache2/sites/*.conf
""",
    start_command="apachectl start",
    http_site="""\
<VirtualHost *:80>
    ServerName {name}
    ServerAlias {names}
    DocumentRoot /var/www/{name}
</VirtualHost>
""",
    https_site="""\
<VirtualHost *:443>
    ServerName {name}
    ServerAlias {names}
    DocumentRoot /var/www/{name}
    SSLEngine on
    SSLCertificateFile {live}/fullchain.pem
    SSLCertificateKeyFile {live}/privkey.pem
</VirtualHost>
""",
    listen_line="Listen {port}\n",
    key_directive="SSLCertificateKeyFile",
    harmless_line="    Header set X-Edit {number}\n",
)


class SiteFiles:
    """The web server's files on a host. The web server reads a change when it restarts."""

    def __init__(self, host: Host, web_server: WebServer) -> None:
        self.certbot_sites: dict[int, Site] = {}  # by serial number
        self.copies: dict[Site, Path] = {}
        self._host = host
        self._web_server = web_server
        self._paths = {site: web_server.sites_folder / f"{site.name}.conf" for site in SITES.values()}
        self._change_count = 0

    def create(self) -> None:
        self._host.write_file(self._web_server.main_file, self._web_server.main_text)
        for site in SITES.values():
            self._host.write_file(Path("/var/www", site.name, "index.html"), site.name)
            self.restore(site)
            if site.certbot_key_type:
                self._create_lineage(site)

    async def restart_web_server(self) -> None:
        """Start or restart the web server. Unlike a reload, a restart leaves no worker with the old configuration."""
        exit_code, output = await self._host.run(f"""
if [ -e /run/web.pid ]; then
    {build_stop_script("/run/web.pid")}
fi
{self._web_server.start_command}; until [ -s /run/web.pid ]; do sleep 0.05; done
""")
        assert exit_code == 0, f"the web server does not start: {output}"

    def rename(self, site: Site) -> None:
        """Give the site's file another name, and keep the order of the files, which selects the default site."""
        self._change_count += 1
        new_path = self._paths[site].with_name(f"{site.name}.{self._change_count}.conf")
        self._host.locate(self._paths[site]).rename(self._host.locate(new_path))
        self._paths[site] = new_path

    def copy(self, site: Site) -> None:
        """Copy the site's file for other ports, or replace the earlier copy."""
        text = self._read(site)
        for port in (HTTP_PORT, HTTPS_PORT):
            new_port = port + site.port_offset
            text, count = re.subn(rf"(?<=[ :]){port}\b", str(new_port), text)
            if count:
                text = self._web_server.listen_line.format(port=new_port) + text
        self.copies[site] = self._web_server.sites_folder / f"second-port-of-{site.name}.conf"
        self._host.write_file(self.copies[site], text)

    def delete_copy(self, site: Site) -> None:
        self._host.locate(self.copies.pop(site)).unlink()

    def edit(self, site: Site) -> None:
        """Add a comment at the top of the site's file, and a directive directly below each line with a key."""
        self._change_count += 1
        line = self._web_server.harmless_line.format(number=self._change_count)
        text = re.sub(rf"{self._web_server.key_directive} .*\n", rf"\g<0>{line}", self._read(site))
        self._host.write_file(self._paths[site], f"# Edit {self._change_count}\n{text}")

    def restore(self, site: Site) -> None:
        """Give the site's file its first text, as a backup or configuration management does."""
        template = self._web_server.http_site + (self._web_server.https_site if site.certbot_key_type else "")
        text = template.format(name=site.name, names=" ".join(site.names), live=site.live_folder)
        self._host.write_file(self._paths[site], text)

    def read_all(self) -> dict[str, str]:
        """Return the text of each file in the folder of the sites, by name."""
        return {file.name: file.read_text() for file in self._host.locate(self._web_server.sites_folder).iterdir()}

    def _read(self, site: Site) -> str:
        return self._host.locate(self._paths[site]).read_text()

    def _create_lineage(self, site: Site) -> None:
        pem = issue_old_certificate(OldCertificate(site.certbot_key_type, site.names))
        key_start = pem.rindex(_KEY_HEADING)
        for name, text in {"cert": pem[:key_start], "fullchain": pem[:key_start], "privkey": pem[key_start:]}.items():
            self._host.write_file(site.live_folder / f"{name}.pem", text)
        settings = f"fullchain = {site.live_folder}/fullchain.pem\n[renewalparams]\nauthenticator = webroot\n"
        self._host.write_file(site.renewal_file, settings)
        self.certbot_sites[x509.load_pem_x509_certificate(pem.encode()).serial_number] = site
