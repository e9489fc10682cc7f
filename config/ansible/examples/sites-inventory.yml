---
all:
  vars:
    acme_manager_release_dir: /srv/acme-manager/dist

acme_manager_servers:
  hosts:
    node1: { ansible_host: 192.0.2.11 }

web:
  vars:
    agent_owner: web
  hosts:
    web1:
      sites: # a site's first name is also the name of its file
        - [www.example.com, example.com]
        - [dentist.example.com]
      removed_sites: [shop.example.com]
