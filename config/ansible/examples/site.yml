---
- name: Set up the ACME Manager cluster
  hosts: acme_manager_servers
  become: true
  roles:
    - acme_manager.deploy.server

- name: Set up the web servers
  hosts: web
  become: true
  tasks:
    - name: Forward HTTP-01 challenges to the cluster
      ansible.builtin.template:
        src: challenges.conf.j2
        dest: /etc/nginx/conf.d/acme-challenges.conf
        mode: "0644"
      notify: Reload nginx

    - name: Activate the forwarding
      ansible.builtin.meta: flush_handlers

    - name: Install the certificates
      ansible.builtin.import_role:
        name: acme_manager.deploy.agent
        tasks_from: install

    # nginx refuses a site whose certificate files don't exist yet.
    - name: Configure the HTTPS site
      ansible.builtin.template:
        src: site.conf.j2
        dest: /etc/nginx/conf.d/{{ site_domain }}.conf
        mode: "0644"
      notify: Reload nginx

    - name: Activate the site
      ansible.builtin.meta: flush_handlers

    - name: Verify that nginx serves the certificates
      ansible.builtin.import_role:
        name: acme_manager.deploy.agent
        tasks_from: verify

  handlers:
    - name: Reload nginx
      ansible.builtin.systemd:
        name: nginx
        state: reloaded
