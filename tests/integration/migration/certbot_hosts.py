"""Three hosts as people set them up with the real certbot: nginx, Apache and a mail server."""

from __future__ import annotations

import trio

from tests.integration.migration.lab import ZONE, Lab, add_nginx_site, run_on

MACHINES = ("nginx", "apache", "mail")
DEAD_NAME = f"old.{ZONE}"
WEBROOT_NAME = f"files.{ZONE}"
RSA_NAME = f"api.{ZONE}"
APACHE_NAME = f"wiki.{ZONE}"
MAIL_NAME = f"mail.{ZONE}"
HOOK = "/usr/local/bin/copy-to-nas"
HOOK_LOG = "/root/hook.log"
NGINX_PLUGIN_SITES = {  # with certbot's options
    (f"www.{ZONE}", ZONE): "",
    (f"shop.{ZONE}", DEAD_NAME): "",
    (f"blog.{ZONE}",): "--no-redirect",
    (f"app.{ZONE}",): "--hsts",
    (RSA_NAME,): "--key-type rsa",
}
_LIVE = "/etc/letsencrypt/live"
_SET_UP_WEBROOT = f"""
printf '#!/bin/sh\\necho $RENEWED_LINEAGE >>{HOOK_LOG}; systemctl reload nginx\\n' | install /dev/stdin {HOOK}
certbot certonly --webroot -w /var/www/{WEBROOT_NAME} -d {WEBROOT_NAME} --deploy-hook {HOOK}
sed -i '/listen 80/a\\    listen 443 ssl;\\
    ssl_certificate {_LIVE}/{WEBROOT_NAME}/fullchain.pem;\\
    ssl_certificate_key {_LIVE}/{WEBROOT_NAME}/privkey.pem;' /etc/nginx/sites-available/{WEBROOT_NAME}
"""
_SET_UP_APACHE = f"""
printf '<VirtualHost *:80>\\n  ServerName {APACHE_NAME}\\n  DocumentRoot /var/www/html\\n</VirtualHost>\\n' \\
    >/etc/apache2/sites-available/wiki.conf
a2ensite wiki
systemctl start apache2
certbot --apache -d {APACHE_NAME}
"""
_SET_UP_MAIL = f"""
certbot certonly --standalone -d {MAIL_NAME}
postconf -e smtpd_tls_cert_file={_LIVE}/{MAIL_NAME}/fullchain.pem smtpd_tls_key_file={_LIVE}/{MAIL_NAME}/privkey.pem \\
    smtpd_tls_security_level=may inet_interfaces=all myhostname={MAIL_NAME}
sed -i -e 's|^ssl_cert =.*|ssl_cert = <{_LIVE}/{MAIL_NAME}/fullchain.pem|' \\
    -e 's|^ssl_key =.*|ssl_key = <{_LIVE}/{MAIL_NAME}/privkey.pem|' /etc/dovecot/conf.d/10-ssl.conf
systemctl start postfix@- postfix dovecot
"""


async def set_up_with_certbot(lab: Lab) -> None:
    """Give all three hosts their certificates. DEAD_NAME then leaves DNS."""
    nginx, apache, mail = (lab.machines[name] for name in MACHINES)
    for names in (*NGINX_PLUGIN_SITES, [WEBROOT_NAME]):
        add_nginx_site(nginx, *names)
        await lab.publish(nginx, *names)
    await lab.publish(apache, APACHE_NAME)
    await lab.publish(mail, MAIL_NAME)
    commands = [f"certbot --nginx -d {','.join(names)} {options}" for names, options in NGINX_PLUGIN_SITES.items()]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_on, nginx, "\n".join(["systemctl start nginx", _SET_UP_WEBROOT, *commands]))
        nursery.start_soon(run_on, apache, _SET_UP_APACHE)
        nursery.start_soon(run_on, mail, _SET_UP_MAIL)
    await lab.dns.remove(ZONE, DEAD_NAME, "A")
