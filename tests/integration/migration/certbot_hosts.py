"""Hosts as people set them up with the real certbot, lego and dehydrated: nginx, Apache, HAProxy and a mail server."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from tests.integration.machines import Machine
from tests.integration.migration.lab import ZONE, Lab, add_nginx_site, run_on

MACHINES = ("nginx", "apache", "mail")
REDIRECTING_NAME = f"www.{ZONE}"
SHOP_NAME = f"shop.{ZONE}"
DEAD_NAME = f"old.{ZONE}"
WEBROOT_NAME = f"files.{ZONE}"
RSA_NAME = f"api.{ZONE}"
APACHE_NAME = f"wiki.{ZONE}"
MAIL_NAME = f"mail.{ZONE}"
LEGO_NAME = f"git.{ZONE}"
LEGO_JOB = "/etc/cron.d/lego"
DEHYDRATED_NAME = f"forum.{ZONE}"
HAPROXY_KEY_TYPES = {f"chat.{ZONE}": "ecdsa", f"pay.{ZONE}": "rsa"}
HAPROXY_FOLDER = "/etc/haproxy/certs"
HOOK = "/usr/local/bin/copy-to-nas"
HOOK_LOG = "/root/hook.log"
NGINX_PLUGIN_SITES = {  # with certbot's options
    (REDIRECTING_NAME, ZONE): "",
    (SHOP_NAME, DEAD_NAME): "",
    (f"blog.{ZONE}",): "--no-redirect",
    (f"app.{ZONE}",): "--hsts",
    (RSA_NAME,): "--key-type rsa",
}
_LIVE = "/etc/letsencrypt/live"
_LEGO_FILES = f"/etc/lego/certificates/{LEGO_NAME}"
_DEHYDRATED_FILES = f"/var/lib/dehydrated/certs/{DEHYDRATED_NAME}"
_LEGO_LOCATION = """\
    location /.well-known/acme-challenge/ {
        proxy_pass http://127.0.0.1:8081;
        proxy_set_header Host $host;
    }
"""
_SET_UP_WEBROOT = f"""
printf '#!/bin/sh\\necho $RENEWED_LINEAGE >>{HOOK_LOG}; systemctl reload nginx\\n' | install /dev/stdin {HOOK}
certbot certonly --webroot -w /var/www/{WEBROOT_NAME} -d {WEBROOT_NAME} --deploy-hook {HOOK}
"""
SET_UP_APACHE = f"""
printf '<VirtualHost *:80>\\n  ServerName {APACHE_NAME}\\n  DocumentRoot /var/www/html\\n</VirtualHost>\\n' \\
    >/etc/apache2/sites-available/wiki.conf
a2ensite wiki
systemctl start apache2
certbot --apache -d {APACHE_NAME}
"""
_SET_UP_DEHYDRATED = f"""
echo {DEHYDRATED_NAME} >/etc/dehydrated/domains.txt
echo '17 3 * * * root dehydrated --cron && systemctl reload apache2' >/etc/cron.d/dehydrated
cat >/etc/apache2/conf-enabled/dehydrated.conf <<END
Alias /.well-known/acme-challenge/ /var/lib/dehydrated/acme-challenges/
<Directory /var/lib/dehydrated/acme-challenges/>
  Require all granted
</Directory>
END
printf '<VirtualHost *:80>\\n  ServerName {DEHYDRATED_NAME}\\n</VirtualHost>\\n' >/etc/apache2/sites-enabled/forum.conf
apachectl graceful
dehydrated --cron --accept-terms
cat >>/etc/apache2/sites-enabled/forum.conf <<END
<VirtualHost *:443>
  ServerName {DEHYDRATED_NAME}
  SSLEngine on
  SSLCertificateFile {_DEHYDRATED_FILES}/fullchain.pem
  SSLCertificateKeyFile {_DEHYDRATED_FILES}/privkey.pem
</VirtualHost>
END
apachectl graceful
"""
_SET_UP_HAPROXY = f"""
mkdir {HAPROXY_FOLDER}
install /dev/stdin /usr/local/bin/deploy-to-haproxy <<'END'
#!/bin/sh
cat $RENEWED_LINEAGE/fullchain.pem $RENEWED_LINEAGE/privkey.pem >{HAPROXY_FOLDER}/$(basename $RENEWED_LINEAGE).pem
systemctl reload haproxy
END
cat >>/etc/haproxy/haproxy.cfg <<END
frontend web
    bind :80
    acl is_challenge path_beg /.well-known/acme-challenge/
    http-request redirect scheme https if !{{ ssl_fc }} !is_challenge
    use_backend certbot if is_challenge
    default_backend application
backend certbot
    server certbot 127.0.0.1:8888
backend application
    http-request return status 200 content-type text/plain string application
END
systemctl start haproxy
"""
_SET_UP_MAIL = f"""
certbot certonly --standalone -d {MAIL_NAME}
postconf -e smtpd_tls_cert_file={_LIVE}/{MAIL_NAME}/fullchain.pem smtpd_tls_key_file={_LIVE}/{MAIL_NAME}/privkey.pem \\
    smtpd_tls_security_level=may inet_interfaces=all myhostname={MAIL_NAME}
sed -i -e 's|^ssl_cert =.*|ssl_cert = <{_LIVE}/{MAIL_NAME}/fullchain.pem|' \\
    -e 's|^ssl_key =.*|ssl_key = <{_LIVE}/{MAIL_NAME}/privkey.pem|' /etc/dovecot/conf.d/10-ssl.conf
systemctl start postfix@- postfix dovecot
"""


def format_lego_command(lab: Lab, action: str) -> str:
    """Return the command with which lego answers challenges on its own port, behind nginx."""
    account = f"--server {lab.ca.directory} --accept-tos --email admin@{ZONE} --path /etc/lego"
    return f"lego {account} --domains {LEGO_NAME} --http --http.port 127.0.0.1:8081 {action}"


async def set_up_hosts(lab: Lab) -> None:
    """Give all three hosts their certificates. DEAD_NAME then leaves DNS."""
    nginx, apache, mail = (lab.machines[name] for name in MACHINES)
    for names in (*NGINX_PLUGIN_SITES, [WEBROOT_NAME]):
        add_nginx_site(nginx, *names)
        await lab.publish(nginx, *names)
    add_nginx_site(nginx, LEGO_NAME, directives=_LEGO_LOCATION)
    await lab.publish(nginx, LEGO_NAME)
    await lab.publish(apache, APACHE_NAME, DEHYDRATED_NAME)
    apache.file("/etc/dehydrated/conf.d/ca.sh").write_text(f"CA={lab.ca.directory}\nKEYSIZE=2048\n")  # of the account
    set_up_lego = [
        format_lego_command(lab, "run"),
        f"echo '17 3 * * * root {format_lego_command(lab, 'renew')} && systemctl reload nginx' >{LEGO_JOB}",
        _format_tls_edit(LEGO_NAME, f"{_LEGO_FILES}.crt", f"{_LEGO_FILES}.key"),
    ]
    await lab.publish(mail, MAIL_NAME)
    webroot_files = f"{_LIVE}/{WEBROOT_NAME}"
    enable_webroot_tls = _format_tls_edit(
        WEBROOT_NAME, f"{webroot_files}/fullchain.pem", f"{webroot_files}/privkey.pem"
    )
    commands = [f"certbot --nginx -d {','.join(names)} {options}" for names, options in NGINX_PLUGIN_SITES.items()]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            run_on,
            nginx,
            "\n".join(["systemctl start nginx", *set_up_lego, _SET_UP_WEBROOT, enable_webroot_tls, *commands]),
        )
        nursery.start_soon(run_on, apache, SET_UP_APACHE + _SET_UP_DEHYDRATED)
        nursery.start_soon(run_on, mail, _SET_UP_MAIL)
    await lab.dns.remove(ZONE, DEAD_NAME, "A")


def require_apache_plugin() -> None:
    if not Path("/usr/lib/python3/dist-packages/certbot_apache").is_dir():
        pytest.skip("certbot's Apache plugin is not installed: apt install python3-certbot-apache")


async def remove_apache(machine: Machine) -> None:
    """Stop Apache, and delete the certificates and jobs of its ACME clients."""
    files = "/etc/letsencrypt/live /etc/letsencrypt/archive /etc/letsencrypt/renewal /etc/cron.d/dehydrated"
    await run_on(machine, f"systemctl stop apache2; rm -r {files}")


async def set_up_haproxy(lab: Lab, machine: Machine) -> None:
    """Set up HAProxy with a certificate folder, which the deploy hook of a standalone certbot fills."""
    await lab.publish(machine, *HAPROXY_KEY_TYPES)
    options = "--standalone --http-01-port 8888 --deploy-hook /usr/local/bin/deploy-to-haproxy"
    commands = [
        _SET_UP_HAPROXY,
        *(f"certbot certonly {options} -d {name} --key-type {key}" for name, key in HAPROXY_KEY_TYPES.items()),
        f"sed -i '/bind :80/a\\    bind :443 ssl crt {HAPROXY_FOLDER}/' /etc/haproxy/haproxy.cfg",
        "systemctl reload haproxy",
    ]
    await run_on(machine, "\n".join(commands))


def _format_tls_edit(site: str, certificate_file: str, key_file: str) -> str:
    lines = ["listen 443 ssl;", f"ssl_certificate {certificate_file};", f"ssl_certificate_key {key_file};"]
    expressions = " ".join(f"-e '/listen 80/a\\    {line}'" for line in lines)
    return f"sed -i {expressions} /etc/nginx/sites-available/{site}"
