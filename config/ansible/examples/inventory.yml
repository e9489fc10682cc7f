---
all:
  vars:
    acme_manager_release_dir: /srv/acme-manager/dist

acme_manager_servers:
  hosts:
    node1: { ansible_host: 192.0.2.11 }
    node2: { ansible_host: 192.0.2.12 }
    node3: { ansible_host: 192.0.2.13 }
  vars:
    server_config:
      issuer:
        letsencrypt:
          ca_dir_url: https://acme-v02.api.letsencrypt.org/directory
          contact: you@example.com
          http_challenge: builtin

web:
  hosts:
    web[1:5]:
  vars:
    site_domain: "{{ inventory_hostname }}.example.com"
    agent_owner: web
    agent_certificates:
      - name: "{{ inventory_hostname }}"
        domain: "{{ site_domain }}"
        issuer: letsencrypt
        bundle: true
        post_cmd_run: systemctl reload nginx
