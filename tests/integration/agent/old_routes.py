"""The challenge routes for plain.example.test, as release 0.5.0 wrote them, each by the text that follows it."""

# ruff: noqa: E501 recorded lines

END_OF_FILE = ""
OLD_ROUTES = {
    "nginx": {
        "    listen ADDRESS:80;\n    server_name plain": """# Names: plain.example.test
if ($host = plain.example.test) { rewrite ^/[.]well-known/acme-challenge/([A-Za-z0-9_-]+)$ /.acme-manager-challenge/$1 last; }
location ^~ /.acme-manager-challenge/ {
    internal; satisfy any; allow all; proxy_intercept_errors off;
    proxy_pass http://127.0.0.1:402/.well-known/acme-challenge/;
}
"""
    },
    "apache2": {
        "    ServerName plain": """# Names: plain.example.test
RewriteEngine on
RewriteCond %{HTTP_HOST} ^plain[.]example[.]test(:[0-9]+)?$ [NC]
RewriteRule ^/[.]well-known/acme-challenge/([A-Za-z0-9_-]+)$ http://127.0.0.1:402/.well-known/acme-challenge/$1 [P]
<If "%{REQUEST_FILENAME} -strmatch 'proxy:http://127.0.0.1:402/.well-known/acme-challenge/*'">
    Require all granted
    ProxyErrorOverride off
</If>
"""
    },
    "haproxy": {
        ".if defined": """acl acme-manager-challenge base_reg -i '^plain[.]example[.]test(:[0-9]+)?/[.]well-known/acme-challenge/([A-Za-z0-9_-]+)$'
http-request allow if { path_beg /.well-known/acme-challenge/ } acme-manager-challenge
""",
        "    use_backend certbot": "use_backend acme-manager-challenge if { path_beg /.well-known/acme-challenge/ } acme-manager-challenge\n",
        END_OF_FILE: """# Names: plain.example.test
backend acme-manager-challenge
    mode http
    server responder 127.0.0.1:402 no-check no-ssl no-send-proxy no-send-proxy-v2
""",
    },
}
