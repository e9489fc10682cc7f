---
- name: Set up the sites and their certificates
  hosts: web
  become: true
  tasks:
    - name: Make the certificates follow the sites
      ansible.builtin.import_role:
        name: acme_manager.deploy.agent
        tasks_from: sites
      vars:
        agent_site_names: "{{ sites | flatten }}"
        agent_site_tasks: "{{ playbook_dir }}/tasks/render_sites.yml"
        agent_prune_sites: true

  handlers:
    - name: Reload nginx
      ansible.builtin.systemd:
        name: nginx
        state: reloaded
